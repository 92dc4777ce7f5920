"""The recipes in deploy/replicas agree with their Dockerfile, whose lines `make replicas` tries."""

from __future__ import annotations

import re
import shlex

import pytest

from tests.replicas.recipe import COMMAND, RECIPES, VARIABLES
from tests.support.pages import blocks


@pytest.mark.parametrize("page", ["README.md", "docs/how-to/deploy-application.md"])
def test_the_page_shows_the_last_lines_of_the_dockerfile(page: str) -> None:
    """They have all of its settings for Quorate."""
    (shown,) = (block.text for block in blocks(page) if block.language == "dockerfile")

    assert (RECIPES / "Dockerfile").read_text("utf-8").strip().endswith(shown.strip())
    assert set(re.findall(r"QUORATE_\w+", shown)) == {name for name in VARIABLES if name.startswith("QUORATE_")}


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
