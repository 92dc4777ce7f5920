"""What the lab needs of the host, and what it downloads. Nothing else in the lab uses the host's network."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tomllib
from functools import partial

from tests.containers.machine import NAMESPACES, LabError, own_cgroups
from tests.support import base_image
from tests.support.command import ROOT
from tests.support.releases import PREVIOUS, commit_of

PROGRAMS = {"mmdebstrap": "mmdebstrap", "ip": "iproute2", "pgrep": "procps", "unshare": "util-linux", "git": "git"}
TOOLS = (
    "docker.io,docker-cli,docker-buildx,docker-compose,containerd,containernetworking-plugins,iptables,iproute2,"
    "mount,procps,tini,etcd-server,dnsmasq-base,openssl,curl"
)
RELEASES = ("previous", "current")
KUBERNETES = ("coredns", "kubernetes-node=1.34", "kubernetes-server=1.34", "kubernetes-client=1.34")


def check_host():
    """Raise LabError with the reason if the lab cannot run here."""
    if sys.platform != "linux" or os.geteuid() != 0:
        raise LabError("the lab makes namespaces and cgroups: run it as root, on Linux")
    if missing := [package for program, package in PROGRAMS.items() if not shutil.which(program)]:
        raise LabError(f"the lab lacks programs: on Debian, run apt-get install {' '.join(missing)}")
    if not shutil.which("micromamba"):
        raise LabError("the lab gets Kubernetes and Python from conda-forge: install micromamba")
    if "memory" not in own_cgroups():
        raise LabError("the lab needs cgroups of version 1: boot a machine with systemd.unified_cgroup_hierarchy=0")
    for folder in own_cgroups().values():
        if not os.access(folder, os.W_OK):
            raise LabError(f"the lab cannot make a cgroup in {folder}: run it outside a container")
    _run("the lab cannot make namespaces, so run it outside a container", "unshare", *NAMESPACES, "--fork", "true")
    previous = commit_of(PREVIOUS)
    _run("the lab needs the previous release, so run git fetch --unshallow", "git", "-C", ROOT, "show", "-s", previous)


def prepare(folder):
    """Fetch what the folder lacks: the machines' root, Kubernetes, SeaweedFS and the base images.

    The sources of both releases must be in the folder already, since they say which base and wheels they need.
    """
    _debian(folder / "tools", "trixie", TOOLS)
    _conda(folder / "share/conda", "kubelet", *KUBERNETES)
    _conda(folder / "share/seaweedfs", "weed", "seaweedfs=4.18")
    for release in RELEASES:
        root, image = base_folder(folder, release), _base_of(folder, release)
        if image == base_image.IMAGE:
            # The pods' pause container is built on it too, and runs tini.
            _debian(root, base_image.SUITE, f"{base_image.PACKAGES},tini", with_python=True)
        else:
            raise LabError(f"the lab has no stand-in for {image}, the base of the {release} release")
        _add_wheels(root, folder / "share" / release)


def base_folder(folder, release):
    """The root of the stand-in for a release's base image."""
    return folder / f"{release}-{_base_of(folder, release).replace(':', '-')}"


def _base_of(folder, release):
    return base_image.base_of(folder / "share" / release / "deploy/replicas/Dockerfile")


def _debian(root, suite, packages, with_python=False):
    if not root.exists():
        print(f"installing Debian {suite} in {root} (once) ...", flush=True)
        new = root.with_name(f"{root.name}.new")
        shutil.rmtree(new, ignore_errors=True)
        options = ["--variant=apt", "--dpkgopt=force-unsafe-io", f"--include={packages}"]
        _run("cannot install Debian", "unshare", "--mount", "mmdebstrap", "--quiet", *options, suite, new)
        if with_python:
            base_image.add_python(new, partial(_run, "cannot install Python"))
        new.rename(root)


def _conda(prefix, program, *packages):
    if not (prefix / "bin" / program).exists():
        options = ["--quiet", "--yes", f"--prefix={prefix}", "--override-channels", "--channel=conda-forge"]
        _run(f"cannot install {program}", "micromamba", "create", *options, *packages)


def _add_wheels(base, sources):
    """The base image holds all that the Dockerfile installs, so that it builds unchanged without a network."""
    file = tomllib.loads((sources / "pyproject.toml").read_text("utf-8"))
    wanted = [
        *file["build-system"]["requires"],
        *file["project"]["dependencies"],
        *file["project"]["optional-dependencies"]["s3"],
        *(sources / "deploy/replicas/requirements.txt").read_text("utf-8").splitlines(),
    ]
    record = base / "wheels/wanted.txt"
    if record.exists() and record.read_text().splitlines() == wanted:
        return
    base_image.let_pip_download(base)
    # The image's own pip chooses wheels that fit its Python. It gets few variables, as some name the host's files.
    proxies = [f"{name}={value}" for name, value in os.environ.items() if name.lower().endswith("_proxy")]
    env = ["env", "-i", "PATH=/usr/local/bin:/usr/bin", *proxies]
    pip = ["python3", "-B", "-m", "pip", "wheel", "--quiet", "--no-cache-dir"]
    _run("cannot fetch the wheels", "chroot", base, *env, *pip, "--wheel-dir=/wheels", *wanted)
    (base / "etc/apt/sources.list").write_text("")
    (base / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
    record.write_text("\n".join(wanted))


def _run(failure, *command):
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise LabError(f"{failure}: {done.stderr.strip()}")
