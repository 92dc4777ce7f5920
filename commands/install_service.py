"""The command `install-service`: set a server up as a service of systemd.

It creates the user `quorate`, and fills in the sample units and the sample configuration of deploy/systemd. The units
are rewritten each time, but an existing configuration or key file is never changed.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import click

from actors.config import ConfigError, NodeConfig
from commands.common.atomic_file import whole_file
from commands.common.printing import say
from quorate.settings.option_types import FILE, HOST_PORT
from transport.address import parse_address
from transport.errors import QuorateError
from transport.keys import load_cluster, to_text
from transport.util.program_name import IS_INSTALLED

TOP: Final = Path(__file__).resolve().parents[1]
SAMPLES: Final = TOP / "deploy" / "systemd"
UNIT: Final = Path("/etc/systemd/system/quorate.service")
BACKUP_UNIT: Final = UNIT.with_name("quorate-backup.service")
CONFIG: Final = Path("/etc/quorate/quorate.toml")
KEY: Final = CONFIG.with_name("cluster.key")
USER: Final = "quorate"
HOME: Final = "/var/lib/quorate"


@click.command("install-service")
@click.option("--bind", type=HOST_PORT, metavar="HOST:PORT", help="The address to listen on, as for 'start'.")
@click.option(
    "--advertise",
    type=HOST_PORT,
    metavar="HOST:PORT",
    help="The address at which others reach this server, as for 'start'.",
)
@click.option(
    "--peer",
    "peers",
    type=HOST_PORT,
    multiple=True,
    metavar="HOST:PORT",
    help="The address of a server to join. Can be repeated.",
)
@click.option(
    "--bootstrap-expect", type=int, metavar="N", help="Start a new cluster of at least N servers, as for 'start'."
)
@click.option("--key", "key_file", type=FILE, help=f"The key file of the cluster.  It is copied to {KEY}.")
def install_service(**options: Any) -> None:
    """Set up a systemd service.

    Run this command as root. It creates the user quorate, the units quorate.service and quorate-backup.service, and
    the file /etc/quorate/quorate.toml. That file contains the options that you give here, and comments on other
    settings.

    The command does not start the service. If you run it again, it rewrites the units and keeps your configuration.
    """
    given = {name: value for name, value in options.items() if value}
    config = NodeConfig(data_dir=HOME, **given)
    config.check()
    files = {KEY: to_text(load_cluster(config.key_file))} if config.key_file else {}
    if os.geteuid() != 0:
        raise QuorateError("only root can install a service: run this with sudo")
    if given or not CONFIG.exists():
        files[CONFIG] = configuration(config)
    try:
        for path, text in files.items():
            if path.exists() and path.read_bytes() != text.encode():
                raise ConfigError(
                    f"{path} already exists with different content. Edit the file, or remove it and run this command "
                    "again"
                )
        _install(files)
    except OSError as error:
        raise QuorateError(f"cannot install the service: {error.filename}: {error.strerror}") from None
    if CONFIG in files and not config.peers:
        say(f"{CONFIG} names no peer, so this server will start a new cluster of its own", err=True)
    say("start it with: systemctl enable --now --no-block quorate")


def configuration(config: NodeConfig) -> str:
    """The sample configuration, in which these settings replace the commented-out examples."""
    settings = {
        "bind": config.bind,
        "advertise": config.advertise,
        "peer": config.peers,
        "bootstrap-expect": config.bootstrap_expect,
        "key": config.key_file and str(KEY),
        # This setting is in the section [client], and tells commands on this machine where to find the server.
        "address": "" if parse_address(config.advertised).is_wildcard else config.advertised,
    }

    def line(example: re.Match[str]) -> str:
        value = settings.get(example[1])
        return f"{example[1]} = {json.dumps(value)}" if value else example[0]

    return re.sub(r"(?m)^#([\w-]+) = .*", line, (SAMPLES / CONFIG.name).read_text("utf-8"))


def _install(files: dict[Path, str]) -> None:
    """Create the user, write these files, and write the units so that they run this copy of Quorate."""
    program = [sys.executable, "-m", "quorate"] if IS_INSTALLED else [sys.executable, str(TOP / "cli.py")]
    advice = "install Quorate and its Python where all users can read them, such as /opt/quorate"
    for path in (TOP, sys.executable, os.path.realpath(sys.executable)):
        if str(path).startswith(("/home/", "/root/", "/tmp/", "/var/tmp/")):
            raise QuorateError(
                f"the service could not read {path}, because its systemd unit hides that folder: {advice}"
            )
    _run("is systemd installed?", "systemd-sysusers", "--inline", f"u {USER} - Quorate {HOME}")
    # This checks that the service's user can run the program.
    _run(advice, *program, "version", user=USER, group=USER, extra_groups=[])
    CONFIG.parent.mkdir(exist_ok=True)
    _share(CONFIG.parent, 0o750, USER)
    for path, text in files.items():
        _write(path, text, 0o640, USER)
    # systemd reads quoted words as JSON writes them, but takes a single % for the start of a specifier.
    command = " ".join(json.dumps(word, ensure_ascii=False).replace("%", "%%") for word in program)
    for unit in (UNIT, BACKUP_UNIT):
        sample = (SAMPLES / unit.name).read_text("utf-8")
        _write(unit, sample.replace("/opt/quorate/bin/quorate", command), 0o644, "root")
    if Path("/run/systemd/system").exists():  # systemd does not run while an image is built.
        _run("run 'systemctl daemon-reload'", "systemctl", "daemon-reload")


def _write(path: Path, text: str, mode: int, group: str) -> None:
    with whole_file(str(path)) as file:
        file.write(text.encode())
    _share(path, mode, group)
    say(f"wrote {path}")


def _share(path: Path, mode: int, group: str) -> None:
    shutil.chown(path, group=group)
    path.chmod(mode)


def _run(advice: str, *command: str, **who: Any) -> None:
    """Run a program, and raise QuorateError with this advice if it fails. who: the user and groups to run it as."""
    try:
        subprocess.run(command, cwd="/", capture_output=True, text=True, check=True, **who)
    except (OSError, subprocess.CalledProcessError) as error:
        why = error.strerror if isinstance(error, OSError) else error.stderr.strip().rpartition("\n")[2]
        raise QuorateError(f"{command[0]} failed for user {who.get('user', 'root')} ({why}): {advice}") from None
