"""What `pip install` gives: one package called quorate, and it works.

The fresh environments here see the test run's own dependencies by path, so that nothing is downloaded; the checkout is
not on that path.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from hatch_build import MOVED, UnmovableImportError, description, project_urls, rewrite
from quorate import __version__
from tests.ports import free_ports
from tests.support.archives import contents
from tests.unit.project import running
from tests.unit.project.sources import ROOT

BUILD_TIMEOUT_S = 150
AWAY = {key: value for key, value in os.environ.items() if not key.startswith(("PYTHON", "QUORATE_"))}


def run(*command: str | Path, cwd: Path) -> str:
    """What a command prints away from the checkout."""
    return running.run(*command, cwd=cwd, env=AWAY, timeout_s=BUILD_TIMEOUT_S)


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel of this checkout, built offline with the test run's own hatchling."""
    folder = tmp_path_factory.mktemp("wheel")
    run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", folder, cwd=ROOT)
    (built,) = folder.glob("*.whl")
    return built


@pytest.fixture(scope="module")
def installed(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Python of a fresh environment that has the wheel and its dependencies, and not the checkout."""
    home = tmp_path_factory.mktemp("installed")
    venv.create(home)
    python = home / "bin" / "python"
    # By the pip of the test run: one in there would take longer to install than all the rest.
    pip = (sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--disable-pip-version-check")
    run(*pip, "--no-deps", "--no-index", wheel, cwd=home)
    site = run(python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))", cwd=home).strip()
    # A plain path, not an environment: the .pth file of an editable install in there is not followed.
    Path(site, "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    return python


@pytest.mark.slow
def test_the_wheel_holds_quorate_and_nothing_else(wheel: Path) -> None:
    """A top-level `storage` in site-packages would overwrite another package's, and be overwritten by it."""
    assert {name.split("/")[0] for name in contents(wheel)} == {"quorate", f"quorate_ha-{__version__}.dist-info"}
    assert {"quorate/py.typed", "quorate/cli.py", "quorate/actors/config.py"} <= contents(wheel).keys()
    assert {f"quorate/django/migrations/{name}.py" for name in ("__init__", "0001_initial")} <= contents(wheel).keys()
    page = {f"quorate/{path.relative_to(ROOT)}" for path in (ROOT / "actors/web/http/page").iterdir()}
    assert page <= contents(wheel).keys()


@pytest.mark.parametrize(
    ("origin", "page"),
    [
        ("https://example.org/team/quorate.git", "https://example.org/team/quorate"),
        ("https://me:secret@example.org:8443/quorate/?token=secret", "https://example.org:8443/quorate"),
        ("git@example.org:team/quorate.git", None),
        ("/home/me/quorate", None),
    ],
)
def test_the_links_lead_to_the_origin(origin, page, tmp_path, monkeypatch) -> None:
    """A package names no secret, no folder of its builder and no project that merely holds a copy of it."""
    monkeypatch.delenv("PROJECT_URL", raising=False)
    run("git", "init", cwd=tmp_path)
    run("git", "remote", "add", "origin", origin, cwd=tmp_path)
    (tmp_path / "copy").mkdir()

    assert project_urls(tmp_path).get("Source") == page
    assert project_urls(tmp_path / "copy") == {}


@pytest.mark.parametrize(
    ("page", "version", "links"),
    [
        ("https://q.example", "1.2.0", "[a](https://q.example/blob/v1.2.0/a#b) ![c](https://q.example/raw/v1.2.0/c)"),
        ("https://q.example", "1.2.0.dev0", "[a](https://q.example/blob/HEAD/a#b) ![c](https://q.example/raw/HEAD/c)"),
        (None, "1.2.0", "a "),
    ],
)
def test_the_packages_page_has_no_relative_link(page, version, links) -> None:
    kept = "Table[str, str] [here](#limits) [there](https://other.example) "
    assert description(kept + "[a](a#b) ![c](c)", page, version) == kept + links


@pytest.mark.slow
def test_the_manual_is_where_an_installed_message_says(installed: Path, tmp_path: Path) -> None:
    ask = "from quorate.actors.raft.apply.own_machine import WAY_OUT; print(WAY_OUT)"
    page = run(installed, "-c", ask, cwd=tmp_path).partition("(")[2].partition("#")[0]
    assert any(installed.parents[1].glob(f"lib/*/{page}"))


def test_a_given_link_that_is_none_stops_the_build(monkeypatch) -> None:
    """Otherwise a release would lack its links unnoticed."""
    monkeypatch.setenv("PROJECT_URL", "example.org/quorate")
    with pytest.raises(ValueError, match="PROJECT_URL is no https address"):
        project_urls(ROOT)


@pytest.mark.slow
def test_the_checkouts_names_do_not_leak(installed: Path, tmp_path: Path) -> None:
    """After an install only `quorate` is importable; actors, storage, transport and cli are not."""
    ask = f"from importlib.util import find_spec; print([name for name in {MOVED} if find_spec(name)])"

    leaked = run(installed, "-c", ask, cwd=tmp_path)

    assert leaked == "[]\n"


@pytest.mark.slow
def test_the_wheel_has_the_messages_of_grpc(installed: Path, tmp_path: Path) -> None:
    """They are a file of data beside the modules."""
    ask = (
        "from quorate.actors.web.etcd.grpc_api import METHODS, Codec\n"
        "print(Codec(METHODS[0]).decode(bytes([10, 1, 107])).key)"
    )

    assert run(installed, "-c", ask, cwd=tmp_path) == "b'k'\n"


@pytest.mark.slow
def test_the_installed_command_runs_a_server(installed: Path, tmp_path: Path) -> None:
    """The wheel alone starts a server, stores a value, gives it back and stops when it is told to."""
    quorate = installed.parent / "quorate"
    address = f"127.0.0.1:{free_ports(1)}"
    start: list[str | Path] = [quorate, "start", "--bind", address, "--http", "off", "--data-dir", tmp_path / "data"]
    with subprocess.Popen(
        start, cwd=tmp_path, env=AWAY, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as server:
        try:
            assert server.stdout is not None
            banner = next((line for line in server.stdout if address in line), None)
            assert banner, "the server ended before it said where it listens"
            assert any(line.startswith("one more  quorate start ") for line in server.stdout)
            run(quorate, "kv", "put", "greeting", "hello", "--address", address, cwd=tmp_path)
            assert run(quorate, "kv", "get", "greeting", "--address", address, cwd=tmp_path) == "hello"
            server.send_signal(signal.SIGTERM)
            assert server.wait(BUILD_TIMEOUT_S) == 0
        finally:
            server.kill()


@pytest.mark.slow
def test_the_installed_command_runs_an_app_of_the_folder(installed: Path, tmp_path: Path) -> None:
    """From where it was started, though an installed command has another folder first; its names are its own."""
    quorate, port = installed.parent / "quorate", free_ports(2)
    (tmp_path / "storage.py").write_text((ROOT / "examples" / "counter.py").read_text("utf-8"))
    ask = f"from quorate import SyncClient\nwith SyncClient('127.0.0.1:{port}') as client: print(client.propose(b'7'))"
    run(quorate, "cluster", "up", "1", "--base-port", str(port), "--app", "storage:Counter", cwd=tmp_path)
    said = run(installed, "-c", ask, cwd=tmp_path)
    run(quorate, "cluster", "down", cwd=tmp_path)

    assert said == "b'7'\n"


@pytest.mark.slow
def test_the_installed_command_starts_a_local_cluster(installed: Path, tmp_path: Path) -> None:
    """Its servers are processes of the installed package, whatever lies in the folder they are started from."""
    quorate = installed.parent / "quorate"
    (tmp_path / "quorate.py").write_text("raise SystemExit('the wrong quorate')")
    run(quorate, "cluster", "up", "1", "--base-port", str(free_ports(2)), cwd=tmp_path)

    status = run(quorate, "cluster", "status", "--format", "json", cwd=tmp_path)
    run(quorate, "cluster", "down", cwd=tmp_path)

    assert [row["role"] for row in json.loads(status)] == ["leader"]


@pytest.mark.parametrize(
    ("source", "moved"),
    [
        ("from actors.server.node import Node\n", "from quorate.actors.server.node import Node\n"),
        ("def f():\n    from storage import kv\n", "def f():\n    from quorate.storage import kv\n"),
        ("from  cli import main; x = 1\n", "from quorate.cli import main; x = 1\n"),
        ("from transport.wire import (\n    pack,\n)\n", "from quorate.transport.wire import (\n    pack,\n)\n"),
        ("from cli import a; from cli import b\n", "from quorate.cli import a; from quorate.cli import b\n"),
        ("from actors_of_mine import x\n", "from actors_of_mine import x\n"),
        ("from .actors import x\n", "from .actors import x\n"),
        ("text = 'from actors import x'\n", "text = 'from actors import x'\n"),
    ],
)
def test_imports_are_moved_and_nothing_else(source: str, moved: str) -> None:
    """The hook reads the code's syntax: strings, relative imports and names that only look alike stay as they are."""
    assert rewrite(source, "module.py") == moved


def test_an_import_that_cannot_be_moved_stops_the_build() -> None:
    """`import storage.kv.store` binds the name `storage`; under quorate it would bind another one."""
    with pytest.raises(UnmovableImportError, match=r"module\.py:1: .*storage\.kv"):
        rewrite("import storage.kv.store\n", "module.py")


@pytest.mark.parametrize("version", ["3.11.0", "3.14.3"])
def test_no_aiohttp_with_known_request_smuggling_is_allowed(version: str) -> None:
    """pip keeps a release that is installed already, if the requirement admits it."""
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["dependencies"]
    (aiohttp,) = (one for one in map(Requirement, dependencies) if one.name == "aiohttp")
    assert version not in aiohttp.specifier


@pytest.mark.long
def test_the_wheel_hosts_a_server(installed: Path, tmp_path: Path) -> None:
    """The server's process finds Quorate's modules, and not the program's of the same names."""
    (tmp_path / "storage.py").write_text("raise RuntimeError")
    (tmp_path / "data").mkdir(mode=0o700)
    program = (
        "from quorate import NodeConfig, hosted\n"
        f"with hosted(NodeConfig('data', bind='127.0.0.1:{free_ports(2)}'), timeout_s=60) as client:\n"
        "    print('revision', client.kv.put('seat', 'ann'))"
    )

    assert "revision 1" in run(installed, "-c", program, cwd=tmp_path)


def test_an_editable_install_has_the_types_of_all_public_names():
    """mypy takes a name for Any if its top-level package lacks py.typed, and `Stale` is defined in `transport`."""
    imports = re.findall(r"^    from (\w+)\.", (ROOT / "quorate/__init__.py").read_text(), re.MULTILINE)
    assert "transport" in imports
    assert [package for package in imports if not (ROOT / package / "py.typed").exists()] == []
