"""The README and the pages of docs/ are true: commands, links, options, routes and programs hold."""

from __future__ import annotations

import ast
import re
import shlex
from importlib.util import find_spec
from pathlib import Path

import click
import pytest

from actors.web.http.openapi import DOCUMENT
from commands.root import root
from tests.ports import free_ports
from tests.support.pages import CHANGELOG, PAGES, README, one_with, programs
from tests.support.releases import VERSIONS
from tests.unit.project.running import said
from tests.unit.project.sources import ROOT, name, sources
from tests.unit.project.sources import text as source_text
from transport.keys import generate

REFERENCES = {path for path, text in PAGES.items() if "<!-- made by make reference -->" in text}
WRITTEN = [path for path in PAGES if path not in REFERENCES]
COMMANDS = [
    (name(page), line) for page, text in PAGES.items() for line in re.findall(r"^ *\$ (.+)", text, re.MULTILINE)
]
LINES = [
    (page, found[1])
    for page, line in COMMANDS
    if (found := re.match(r"(?:python cli\.py|quorate) (.+?)(?: \| .*| \\)?$", line))
]
# Those of etcd, Patroni, gunicorn and uvicorn.
OPTIONS_OF_OTHERS = {
    "--detach",
    "--initial-cluster",
    "--logfile",
    "--parallel",
    "--platform",
    "--preload",
    "--scale",
    "--threads",
    "--wait",
    "--workers",
    "--build",
    "--fail",
    "--filter",
    "--reload",
    "--reuse-port",
    "--user",
}
OPTIONS_OF_OTHERS |= {"--config-file", "--bump-revision", "--mark-compacted", "--now"}  # etcd, etcdutl, systemctl
OPTIONS_OF_OTHERS |= {"--master", "--lazy-apps", "--die-on-term", "--enable-threads"}  # uWSGI
OPTIONS_OF_OTHERS |= {"--graceful-timeout", "--max-requests"}  # gunicorn
OPTIONS_OF_OTHERS |= {"--timeout-graceful-shutdown", "--limit-max-requests"}  # uvicorn
OPTIONS_OF_OTHERS |= {"--delete-emptydir-data"}  # kubectl
OPTIONS_OF_OTHERS |= {"--sample"}  # pytest, by tests/conftest.py
OPTIONS_OF_OTHERS |= {"--atomic"}  # git push
OPTIONS_OF_OTHERS |= {"--system", "--create-home", "--uid"}  # useradd


@pytest.mark.parametrize(("page", "line"), LINES)
def test_a_command_line_is_understood(page: str, line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every command exists, and takes the options and arguments that the page gives it."""
    monkeypatch.chdir(tmp_path)
    Path("store.backup").touch()  # `check` wants its file to exist
    Path("backup.key").touch(0o600)
    Path("backup.key").write_text(generate())
    command: click.Command = root
    line = line.replace("$lease", "7").replace("$QUORATE_BACKUP_TO", "s3://acme/shop")
    context = root.make_context("cli.py", shlex.split(line, comments=True))
    while isinstance(command, click.Group):
        name, found, rest = command.resolve_command(context, [*context._protected_args, *context.args])
        assert found is not None
        command = found
        context = command.make_context(name, rest, parent=context)


def test_a_module_that_a_page_runs_takes_its_options() -> None:
    """`python -m bench.compare --loads`: the module is there, and its source, or its package's, has the option."""
    text = "\n".join(PAGES[page] for page in WRITTEN)
    for module, rest in re.findall(r"python -m ((?:bench|scripts|tests)[\w.]*)([^`#\n]*)", text):
        spec = find_spec(module)
        assert spec is not None, module
        assert spec.origin or spec.submodule_search_locations
        source = Path(spec.origin) if spec.origin else Path(next(iter(spec.submodule_search_locations or ())))
        sources = source.parent.glob("*.py") if source.name == "__init__.py" else [source]
        sources = source.glob("*.py") if source.is_dir() else sources
        known = "\n".join(path.read_text("utf-8") for path in sources)
        assert [option for option in re.findall(r"--[a-z-]+", rest) if f'"{option}' not in known] == [], module


def test_every_option_that_a_page_names_is_in_a_reference() -> None:
    """Or it is one of the developers' programs."""
    known = set(re.findall(r"--[a-z][a-z-]+", "\n".join(PAGES[page] for page in REFERENCES)))
    for path in (*(ROOT / "bench").rglob("*.py"), *(ROOT / "tests").rglob("*.py")):
        if '\nif __name__ == "__main__":' in (text := path.read_text("utf-8")):
            known |= set(re.findall(r'"(--[a-z][a-z-]+)', text))
    unknown = {
        (name(page), option)
        for page in WRITTEN
        for code in re.findall(r"`([^`\n]+)`", PAGES[page])
        for option in re.findall(r"(?<![\w-])--[a-z][a-z-]+", code)
        if option not in known | OPTIONS_OF_OTHERS
    }

    assert unknown == set()


def test_every_route_that_a_page_names_is_in_the_reference() -> None:
    """With any key in the place of KEY."""
    paths = [re.sub(r"\\{\w+\\}", ".+", re.escape(path)) for path in DOCUMENT["paths"]]
    unknown = {
        (name(page), route)
        for page in WRITTEN
        for route in re.findall(r"(?<![\w.])/v1/[\w/.-]*\w", PAGES[page])
        if not any(re.fullmatch(path, route) for path in [*paths, "/v1/openapi.json"])
    }

    assert unknown == set()


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_a_link_leads_somewhere(page: Path) -> None:
    """To a file that is there, and to a heading that is in it."""
    for link in re.findall(r"\]\(([^)\s]+)\)", PAGES[page]):
        if "://" in link:
            continue
        file, _, heading = link.partition("#")
        target = page.parent / file if file else page
        assert target.exists(), link
        if heading:
            assert heading in anchors_of(target), link


def anchors_of(page: Path) -> list[str]:
    headings = re.findall(r"^#+ (.+)$", page.read_text("utf-8"), re.MULTILINE)
    return [re.sub(r"[^\w\- ]", "", one).lower().replace(" ", "-") for one in headings]


def test_a_section_that_a_message_names_is_there() -> None:
    """Errors and warnings send their reader to the manual."""
    link = re.compile(r"\b((?:start|applications|operations|reference|internals)/[\w-]+\.md)#([\w-]+)")
    product = [path for path in sources() if not name(path).startswith("tests/")]
    named = {found for path in product for found in link.findall(source_text(path))}

    assert named
    assert {(page, anchor) for page, anchor in named if anchor not in anchors_of(ROOT / "docs" / page)} == set()


def test_the_readme_leads_to_every_page() -> None:
    """By itself or by a page in between: one that nobody is led to is not there for most people."""
    led_to, new = {README}, [README]
    while new:
        page = new.pop()
        links = {(page.parent / link).resolve() for link in re.findall(r"\]\(([\w./-]+\.md)", PAGES[page])}
        new += links & PAGES.keys() - led_to
        led_to |= links

    assert PAGES.keys() - led_to == set()


def test_old_releases_and_levels_stay_on_their_pages() -> None:
    """All others describe today's product.  A generated figure may name the release that it is of."""
    theirs = {CHANGELOG, ROOT / "docs/operations/upgrades.md"}
    releases = "|".join(map(re.escape, VERSIONS.values()))
    figures = re.compile(r"<!-- made by (.+?) -->.*?<!-- end of \1 -->", re.DOTALL)
    named = {
        (name(page), found)
        for page in PAGES.keys() - theirs
        for found in re.findall(rf"(?<![\d.])(?:{releases})(?!\.?\d)|\b[Ll]evels?\s+\d", figures.sub("", PAGES[page]))
    }

    assert named == set()


def test_every_target_is_in_the_makefile() -> None:
    """`make demo`, `make test` and whatever else is promised."""
    named = {
        target
        for text in PAGES.values()
        for pair in re.findall(r"`make\s+([a-z-]+)[^`]*`|^\$ make ([a-z-]+)", text, re.MULTILINE)
        for target in pair
        if target
    }

    rules = "".join((ROOT / file).read_text("utf-8") for file in ("Makefile", "tests/suites.mk", "bench/bench.mk"))

    assert named - set(re.findall("^([a-z-]+):", rules, re.MULTILINE)) == set()


@pytest.mark.parametrize("page", [name(page) for page in WRITTEN if programs(name(page))])
def test_the_programs_of_a_page_are_python(page: str) -> None:
    """All compile, fragments too."""
    for program in programs(page):
        compile(program, page, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def test_the_names_that_pages_import_from_quorate_are_there(tmp_path: Path) -> None:
    """One new Python runs the imports of all pages."""
    code = "\n".join(program for page in WRITTEN for program in programs(name(page)))
    lines = re.findall(r"^from quorate import .+$", code, re.MULTILINE)

    assert lines
    said("\n".join(lines), tmp_path)


@pytest.mark.slow
def test_the_program_with_a_server_inside_finds_its_state_again(tmp_path: Path) -> None:
    """It is whole, and it finds its state again."""
    program = one_with("docs/applications/state-machines.md", "visitors-data")
    large = one_with("docs/applications/state-machines.md", "@frozen_view")
    program = program.replace("7976", str(free_ports(1)))

    assert said(program, tmp_path) == "b'you are number 1'\nb'ann'\n"
    assert said(program, tmp_path) == "b'you are number 2'\nb'ann, ann'\n"
    large += "\none, two = Visitors(), Visitors()\none.names = [b'ann', b'bob'] * 999\ntwo.restore(one.snapshot())"
    assert said(large + "\nprint(one.names == two.names)", tmp_path) == "True\n"


def test_the_table_of_actors_has_each_one_that_a_server_starts() -> None:
    started = re.findall(r'ChildSpec\("(\w+)"', (ROOT / "actors/server/wiring.py").read_text("utf-8"))
    listed = re.findall(r"^\| `\w+` \| `(\w+)` \|", PAGES[ROOT / "docs/operations/console.md"], re.MULTILINE)

    assert started
    assert sorted(listed) == sorted(started)
