"""Runs a command in a small Linux machine with a kernel of its own, which has cgroups v2 and an OOM killer.

The machine is User-mode Linux, so it needs neither root nor virtualisation. It sees the host's files read-only, has an
empty disk as its temporary directory, and has no network but loopback. Its system calls are slow.
"""

import os
import shlex
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.needs import require
from tests.support.command import ROOT

_DISK_BYTES = 8 << 30
_TIMEOUT_S = 1800
_BEGIN, _END = "the command begins", "the command has exited with "
_INIT = """#!/bin/sh
export PATH={path}:/usr/sbin:/sbin TMPDIR={disk} HOME={disk} PYTHONPATH={root} PYTHONDONTWRITEBYTECODE=1
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount /dev/ubda {disk}
ip link set lo up
echo +memory >/sys/fs/cgroup/cgroup.subtree_control
cd {root}
echo {begin}
{command}
echo {end}$?
# The console needs a moment to pass that line on.
sleep 1
echo o >/proc/sysrq-trigger
sleep 10
"""


def run_in_machine(memory_mib, command):
    """Returns the command's exit code, and what it and the kernel have printed meanwhile."""
    with TemporaryDirectory(prefix="quorate-kernel-") as name:
        image, disk, init = (Path(name, file) for file in ("image", "disk", "init"))
        disk.mkdir()
        with image.open("wb") as file:
            file.truncate(_DISK_BYTES)
        subprocess.run(["mkfs.ext4", "-q", image], check=True)
        words = {"path": os.environ["PATH"], "disk": disk, "root": ROOT, "begin": _BEGIN, "end": _END}
        quoted = {key: shlex.quote(str(word)) for key, word in words.items()}
        init.write_text(_INIT.format(command=shlex.join(command), **quoted), "utf-8")
        init.chmod(0o755)
        options = [f"mem={memory_mib}M", f"ubd0={image}", f"init={init}", f"uml_dir={name}"]
        options += ["root=/dev/root", "rootfstype=hostfs", "ro", "quiet", "con=null", "con0=null,fd:1"]
        # At its end, the kernel sends SIGTERM to its whole process group.
        console = subprocess.run(
            ["linux.uml", *options],
            env=os.environ | _workaround_for_amx(name),
            input=b"",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            timeout=_TIMEOUT_S,
            check=False,
        ).stdout.decode(errors="replace")
    printed, has_ended, rest = console.replace("\r", "").rpartition(_BEGIN)[2].partition(_END)
    return int(rest.split()[0]) if has_ended else 1, printed.strip()


def _workaround_for_amx(folder):
    """Returns the variables that load xsave.c, if this processor needs that."""
    if "amx_tile" not in Path("/proc/cpuinfo").read_text("utf-8"):
        return {}
    require(["cc"])
    library, source = Path(folder, "xsave.so"), Path(__file__).with_name("xsave.c")
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-Wl,-z,now", "-o", library, source], check=True)
    return {"LD_PRELOAD": str(library)}
