"""pip, uv and pipx install a Quorate that serves: from the wheel, from a git URL, and in place of release 0.1.0."""

import os
import sys
from importlib.metadata import distributions
from pathlib import Path

import pytest

from tests.package.installing import PAGE, UV, install, run, serve
from tests.support import pages
from tests.support.archives import contents
from tests.support.command import ROOT
from tests.support.releases import RELEASE, export

pytestmark = pytest.mark.package


def test_the_wheel_has_the_links_of_its_source_archive(wheel):
    """The archive has no origin to ask."""
    (found,) = distributions(path=[str(wheel)])
    assert found.name == "quorate-ha"
    assert found.metadata.get_all("Project-URL") == [f"Homepage, {PAGE}", f"Source, {PAGE}"]
    assert f"]({PAGE}/blob/" in found.metadata["Description"]
    assert found.metadata.get_all("Provides-Extra") == ["grpc", "otel", "s3"]


def test_a_source_archive_gives_the_same_wheel(wheel, tmp_path):
    """What is built from the published sources is what the same hatchling builds from the checkout."""
    pins = ("--build-constraints", wheel.with_name("pins.txt"))
    run(*UV, "build", *pins, "--out-dir", tmp_path, "--wheel", ROOT, cwd=tmp_path, PROJECT_URL=PAGE)

    assert contents(tmp_path / wheel.name) == contents(wheel)


@pytest.mark.parametrize("origin", ["wheel", "git"])
@pytest.mark.parametrize("installer", ["pip", "uv", "pipx"])
def test_an_installer_gives_the_command(installer, origin, wheel, source, tmp_path):
    """Without extras, so the plain dependencies have to be enough."""
    wanted = wheel if origin == "wheel" else f"git+{source.as_uri()}"
    home = tmp_path / "home"
    commands = home / "bin"
    if installer == "pip":
        run(sys.executable, "-m", "venv", home, cwd=tmp_path)
        run(commands / "pip", "install", "--no-compile", wanted, cwd=tmp_path)
    elif installer == "uv":
        run(*UV, "tool", "install", wanted, cwd=tmp_path, UV_TOOL_DIR=home / "tools", UV_TOOL_BIN_DIR=commands)
    else:
        places = {"PIPX_HOME": home, "PIPX_BIN_DIR": commands, "PIPX_MAN_DIR": home / "man"}
        run(sys.executable, "-m", "pipx", "install", wanted, cwd=tmp_path, PIPX_DEFAULT_BACKEND="pip", **places)
    serve(commands / "quorate", tmp_path)


@pytest.mark.parametrize("removes_first", [True, False], ids=["as documented", "on top"])
def test_it_replaces_the_distribution_called_quorate(removes_first, wheel, tmp_path):
    """Both own the same files. What is left of the old one must not hide a module of the new one."""
    python = install(tmp_path, "pip", export(tmp_path / "old", RELEASE))
    assert run(python, "-c", "import quorate; print(quorate.__version__)", cwd=tmp_path) == "0.1.0\n"

    if removes_first:
        run(python, "-m", "pip", "uninstall", "--yes", "quorate", cwd=tmp_path)
    run(python, "-m", "pip", "install", "--no-compile", wheel, cwd=tmp_path)

    serve(python.with_name("quorate"), tmp_path)


@pytest.mark.parametrize(
    ("page", "modules"),
    [
        ("README.md", "zmq"),
        ("docs/start/tutorial.md", "fastapi.testclient, uvicorn, pytest"),
        ("docs/operations/servers.md", "hpack"),
    ],
)
def test_the_install_line_of_a_page_brings_the_modules_it_needs(page, modules, source, tmp_path):
    """It runs in a checkout, without sudo, and with an environment of the test's in place of /opt/quorate."""
    home = tmp_path / "env"
    line = next(line for line in pages.commands(page) if "pip install" in line)
    line = line.replace("sudo ", "").replace("/opt/quorate", str(home)).replace("../try", str(home))
    if "-m venv" not in line:
        line = f"python3 -m venv {home} && . {home}/bin/activate && {line}"
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

    run("sh", "-c", line, cwd=source, PATH=path, PIP_COMPILE="0")

    run(home / "bin/python", "-c", f"import quorate, {modules}", cwd=tmp_path)


def test_the_source_archive_has_the_changelog(source):
    """The README and the manual link to it."""
    assert "## 0.1.0" in (source / "CHANGELOG.md").read_text("utf-8")
