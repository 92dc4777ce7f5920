"""What the lab needs of the host, and what it downloads. Nothing else in the lab uses the host's network."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tomllib

from tests.containers.machine import NAMESPACES, LabError, own_cgroups
from tests.support.command import ROOT
from tests.support.releases import PREVIOUS, commit_of

PROGRAMS = {"mmdebstrap": "mmdebstrap", "ip": "iproute2", "pgrep": "procps", "unshare": "util-linux", "git": "git"}
TOOLS = (
    "docker.io,docker-cli,docker-buildx,docker-compose,containerd,containernetworking-plugins,iptables,iproute2,"
    "mount,procps,tini,etcd-server,dnsmasq-base,openssl,curl"
)
BASE = "ca-certificates,python3,python3-pip,tini,passwd"
KUBERNETES = ("coredns", "kubernetes-node=1.34", "kubernetes-server=1.34", "kubernetes-client=1.34")


def check_host():
    """Raise LabError with the reason if the lab cannot run here."""
    if sys.platform != "linux" or os.geteuid() != 0:
        raise LabError("the lab makes namespaces and cgroups: run it as root, on Linux")
    if missing := [package for program, package in PROGRAMS.items() if not shutil.which(program)]:
        raise LabError(f"the lab lacks programs: on Debian, run apt-get install {' '.join(missing)}")
    if not shutil.which("micromamba"):
        raise LabError("the lab gets Kubernetes from conda-forge: install micromamba")
    if "memory" not in own_cgroups():
        raise LabError("the lab needs cgroups of version 1: boot a machine with systemd.unified_cgroup_hierarchy=0")
    for folder in own_cgroups().values():
        if not os.access(folder, os.W_OK):
            raise LabError(f"the lab cannot make a cgroup in {folder}: run it outside a container")
    _run("the lab cannot make namespaces, so run it outside a container", "unshare", *NAMESPACES, "--fork", "true")
    previous = commit_of(PREVIOUS)
    _run("the lab needs the previous release, so run git fetch --unshallow", "git", "-C", ROOT, "show", "-s", previous)


def prepare(folder):
    """Fetch what the folder lacks: the machines' root, Kubernetes, SeaweedFS and the base image."""
    _debian(folder / "tools", "trixie", TOOLS)
    _debian(folder / "base", "bookworm", BASE)
    _conda(folder / "share/conda", "kubelet", *KUBERNETES)
    _conda(folder / "share/seaweedfs", "weed", "seaweedfs=4.18")
    _add_wheels(folder / "base")


def _debian(root, suite, packages):
    if not root.exists():
        print(f"installing Debian {suite} in {root} (once) ...", flush=True)
        partial = root.with_suffix(".new")
        shutil.rmtree(partial, ignore_errors=True)
        options = ["--variant=apt", "--dpkgopt=force-unsafe-io", f"--include={packages}"]
        _run("cannot install Debian", "unshare", "--mount", "mmdebstrap", "--quiet", *options, suite, partial)
        partial.rename(root)


def _conda(prefix, program, *packages):
    if not (prefix / "bin" / program).exists():
        options = ["--quiet", "--yes", f"--prefix={prefix}", "--override-channels", "--channel=conda-forge"]
        _run(f"cannot install {program}", "micromamba", "create", *options, *packages)


def _add_wheels(base):
    """The base image holds all that the Dockerfile installs, so that it builds unchanged without a network."""
    file = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    wanted = [
        *file["build-system"]["requires"],
        *file["project"]["dependencies"],
        *file["project"]["optional-dependencies"]["s3"],
        *(ROOT / "deploy/replicas/requirements.txt").read_text("utf-8").splitlines(),
    ]
    record = base / "wheels/wanted.txt"
    if record.exists() and record.read_text().splitlines() == wanted:
        return
    if sys.version_info[:2] != (3, 11):
        raise LabError("the image's wheels are for Python 3.11: run make clean containers PYTHON=python3.11")
    _run("cannot fetch the wheels", sys.executable, "-m", "pip", "wheel", "-q", "-w", record.parent, *wanted)
    (base / "etc/apt/sources.list").write_text("")
    (base / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
    record.write_text("\n".join(wanted))


def _run(failure, *command):
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise LabError(f"{failure}: {done.stderr.strip()}")
