"""The files of deploy/ fit the server.  `make deployments` runs them."""

from __future__ import annotations

import re

import pytest

from actors.config import STOP_TIMEOUT_DEFAULT_S, NodeConfig
from commands.install_service import KEY, SAMPLES, configuration
from commands.start import start
from commands.status import status


def test_every_example_of_the_sample_is_a_setting(tmp_path):
    """All of them fit together, too."""
    file = tmp_path / "quorate.toml"
    file.write_text(re.sub(r"(?m)^#(?=\w)", "", (SAMPLES / file.name).read_text()))

    given = start.make_context("start", [f"--config={file}"]).params

    NodeConfig(**{name: value for name, value in given.items() if value}).check()
    assert given["bootstrap_expect"] == 3


def test_the_options_of_install_service_reach_the_server_and_commands(tmp_path):
    """The key is the installed copy."""
    settings = {"bind": "[::]:8000", "advertise": "one:8000", "peers": ("a:1", "b:2"), "bootstrap_expect": 3}
    file = tmp_path / "quorate.toml"
    file.write_text(configuration(NodeConfig(data_dir="data", key_file="my.key", **settings)))

    server, client = (command.make_context("", [f"--config={file}"]).params for command in (start, status))

    assert {name: server[name] for name in settings} == settings
    assert (server["key_file"], client["key_file"], client["address"]) == (KEY, KEY, "one:8000")


@pytest.mark.parametrize("file", ["systemd/quorate.service", "container/compose.yaml", "kubernetes/quorate.yaml"])
def test_no_server_is_killed_during_its_handover(file):
    """Its actors need some time to end after that."""
    text = (SAMPLES.parent / file).read_text()
    (seconds,) = re.findall(r"(?:TimeoutStopSec=|stop_grace_period: |GracePeriodSeconds: )(\d+)", text)

    assert int(seconds) >= 2 * STOP_TIMEOUT_DEFAULT_S
