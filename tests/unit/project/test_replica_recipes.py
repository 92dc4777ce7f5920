"""The recipes in deploy/replicas agree with their Dockerfile, whose lines `make replicas` tries."""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.containers import table
from tests.replicas.recipe import COMMAND, RECIPES, VARIABLES, instructions
from tests.support import base_image
from tests.support.command import ROOT
from tests.support.pages import blocks
from transport.spelling import truth


def test_the_page_shows_the_last_lines_of_the_dockerfile() -> None:
    """They have all of its settings for Quorate. tests/recipes/test_guide.py runs their command."""
    (shown,) = (block.text for block in blocks("docs/operations/containers.md") if block.language == "dockerfile")
    settings = shown.partition("\nCMD ")[0]

    assert (RECIPES / "Dockerfile").read_text("utf-8").rpartition("\nCMD ")[0].endswith(settings)
    assert set(re.findall(r"QUORATE_\w+", shown)) == {name for name in VARIABLES if name.startswith("QUORATE_")}


@pytest.mark.parametrize("file", ["Dockerfile", "deploy/replicas/Dockerfile"])
def test_the_dockerfiles_start_from_the_image_that_the_labs_imitate(file: str) -> None:
    assert base_image.base_of(ROOT / file) == base_image.IMAGE


def test_the_unit_has_the_variables_and_the_command_of_the_image() -> None:
    """Only the key, the cluster's name, the home folder, the grace and the lasting disk are systemd's."""
    unit = (RECIPES / "bookings.service").read_text("utf-8")
    words = shlex.split(" ".join(re.findall(r"^Environment=(.*)", unit, re.MULTILINE)))

    assert dict(word.split("=", 1) for word in words) == VARIABLES | {
        "QUORATE_KEY": "%d/quorate",
        "QUORATE_CLUSTER_NAME": "%N",
        "QUORATE_AUTO_RECOVER": "false",
        "HOME": "%S/bookings",
        "QUORATE_GRACE": "25",
        "UVICORN_TIMEOUT_GRACEFUL_SHUTDOWN": "10",
    }
    assert f"\nExecStart=/opt/bookings/bin/{shlex.join(COMMAND)}\n" in unit


@pytest.mark.parametrize("file", ["kubernetes.yaml", "kubernetes-volumes.yaml"])
def test_pods_take_the_backup_key_that_the_manifest_makes_and_start_without_it(file: str) -> None:
    manifest = (RECIPES / file).read_text("utf-8")
    (secret,) = re.findall(r"secret generic (\S+) --from-file=QUORATE_BACKUP_KEY_TEXT=", manifest)

    assert f"secretRef: {{name: {secret}, optional: true}}" in manifest


@pytest.mark.parametrize("client_only", ["", "false", "off", "0", "no", "true", "True", "1", "yes", "ON"])
def test_the_health_check_asks_a_replicas_application_and_a_workers_cluster(client_only: str, tmp_path: Path) -> None:
    for program in ("python", "quorate"):
        (tmp_path / program).write_text('#!/bin/sh\necho "$@"; exit 1')
        (tmp_path / program).chmod(0o700)
    check = instructions("HEALTHCHECK")[0].partition(" CMD ")[2]
    env = {"PATH": str(tmp_path), "QUORATE_CLIENT_ONLY": client_only}

    done = subprocess.run(["/bin/sh", "-c", check], env=env, capture_output=True, text=True, check=False)

    assert done.returncode == 1
    assert ("health --ready" if client_only and truth(client_only) else ":8000/ready") in done.stdout


def test_the_new_pods_of_a_rollout_can_restore_the_cluster_alone() -> None:
    """The old ones may all be in a crash loop."""
    assert f"maxSurge: {VARIABLES['QUORATE_BOOTSTRAP_EXPECT']}," in (RECIPES / "kubernetes.yaml").read_text("utf-8")


def test_the_reference_shows_the_kept_results_of_the_container_lab() -> None:
    assert table.PAGE.read_text("utf-8") == table.page()
