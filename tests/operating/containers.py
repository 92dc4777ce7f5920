"""The Dockerfile's image without a registry, and containers of it without an engine (Debian: buildah)."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
from pathlib import Path

from tests.operating.debian import call, debian
from tests.operating.hosts import child_of
from tests.support.command import ROOT
from tests.support.waiting import wait_until

COMPOSE = ROOT / "build/compose/bin/docker-compose"
"""Where `make deployments` installs it."""


class Image:
    """files: its root.  config: its user, environment, commands and health check."""

    def __init__(self, folder):
        buildah = ["buildah", f"--root={folder}/images", f"--runroot={folder}/run", "--storage-driver=vfs"]
        base = call(*buildah, "from", "scratch")
        call(*buildah, "add", base, debian(), "/")
        call(*buildah, "commit", "--rm", base, "plain")
        options = ["--isolation=chroot", "--format=docker", "--pull-never", "--build-arg=BASE=localhost/plain"]
        call(*buildah, "build", *options, "--tag=quorate", ROOT)
        self.config = json.loads(call(*buildah, "inspect", "--type=image", "quorate"))["Docker"]["config"]
        self.files = Path(call(*buildah, "mount", call(*buildah, "from", "--pull-never", "quorate")))


def volume(image, path, folder):
    """A volume as Docker makes it: at first a copy of the image's folder."""
    if not folder.exists():
        call("cp", "-a", f"{image.files}{path}", folder)
    return folder


def compose_services(folder, *options):
    """The services of the compose file in a folder, as Compose reads them."""
    return json.loads(call(COMPOSE, *options, "config", "--format=json", cwd=folder))["services"]


def pod_variables(container, fields):
    """The variables of a manifest's container, as a kubelet gives them to a pod with these fields."""
    env = {}
    for variable in container["env"]:
        value = variable.get("value") or fields.get(variable["valueFrom"]["fieldRef"]["fieldPath"], "")
        env[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], value)
    return env


class Container:
    """The image's user on a read-only root, with process ids of its own and no capabilities.

    mounts: for each path inside, a folder and whether it is read-only.
    """

    def __init__(self, image, host, command, env, mounts, folder=None):
        self.host, self.env = host, env
        self._image, self._command, self._mounts = image, command, mounts
        self._folder = folder or image.config["WorkingDir"]

    def _inside(self, command):
        user, group = self._image.config["User"].split(":")
        return [
            *("setpriv", f"--reuid={user}", f"--regid={group}", "--clear-groups", "--nnp", "--bounding-set=-all"),
            *("--pdeathsig=KILL", "env", "-i", f"--chdir={self._folder}", *self._image.config["Env"]),
            *(f"{name}={value}" for name, value in self.env.items()),
            *command,
        ]

    def start(self):
        root = self._image.files
        shared = {path: (path, True) for path in ("/dev", "/etc/hosts", "/etc/resolv.conf")}
        (root / "etc/hosts").touch()
        for path in self._mounts:
            Path(f"{root}{path}").mkdir(parents=True, exist_ok=True)
        lines = [
            f"mount --bind -o {'ro' if is_read_only else 'rw'} {source} {root}{path}"
            for path, (source, is_read_only) in {"/": (root, True), **shared, **self._mounts}.items()
        ]
        lines += [f"mount -t proc none {root}/proc", f"exec chroot {root} {shlex.join(self._inside(self._command))}"]
        self.process = self.host.spawn("unshare", "--mount", "--pid", "--kill-child", "sh", "-ec", "\n".join(lines))

    @property
    def init(self):
        return wait_until("the container runs", lambda: child_of(self.process.pid, self._command[0]))

    def stop(self, number=signal.SIGTERM):
        """Signal its first process; returns the exit code."""
        os.kill(self.init, number)
        return self.process.wait()

    def exec(self, *command):
        return self.host.run("nsenter", f"--target={self.init}", "--mount", "--pid", "--root", *self._inside(command))

    def passes(self, *command):
        """Wait until a command succeeds; returns what it prints."""
        return wait_until(
            f"{command} succeeds on {self.host.name}", lambda: (done := self.exec(*command)).code == 0 and done
        ).out.strip()
