"""`make release` in a small repository with the real pages. The modules that it runs only leave their files."""

import os
import shutil

import pytest
from click import ClickException

from scripts import checks, release
from scripts.release import CHANGELOG, FORMATS, VERSION, begin, commit, git, version_of
from tests.support import releases
from tests.unit.project.sources import ROOT


def leave_files(tree, module, *arguments):
    if module == "tests.releases.make":
        (tree / arguments[0]).parent.mkdir(parents=True, exist_ok=True)
        (tree / arguments[0]).touch()
    elif folder := {"hatchling": "dist", "sphinx": "build/site"}.get(module):
        shutil.copytree(tree / "transport", tree / folder)


def pass_checks(root):
    assert not checks.exit_code(checks.run(root, checks.STAGES, is_whole=True))


@pytest.fixture
def root(tmp_path, monkeypatch):
    """It has 9.9.0 in development, whether Quorate's own checkout is a release or not."""
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setattr(release, "run", leave_files)
    monkeypatch.setattr(checks, "STAGES", [checks.Stage("test")])
    root = tmp_path / "checkout"
    for file in (CHANGELOG, FORMATS, VERSION, ".gitignore"):
        (root / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / file, root / file)
    (root / "docs").mkdir()
    if ".dev" not in version_of(root):
        leave_files(root, "tests.releases.make", f"tests/releases/{version_of(root)}.tar.xz")
    (root / "Makefile").write_text("test:\n")
    for line in ("init", "config user.name test", "config user.email test@example.org"):
        git(root, *line.split())
    commit(root, "Sources", "")
    if ".dev" in version_of(root):
        pass_checks(root)
        release.release(root)
    begin(root, "9.9.0")
    pass_checks(root)
    return root


def state(root):
    return [git(root, *line.split()) for line in ("show-ref", "status --porcelain", "worktree list")]


def test_a_release_is_made_once_and_found_without_its_tag(root, tmp_path, monkeypatch):
    (root / "transport/ignored.pyc").touch()
    made = git(root, "rev-list", "-1", release.release(root))

    assert (version_of(root), git(root, "rev-parse", "HEAD")) == ("9.9.0", made)
    assert "## 9.9.0\n\nReleased on 20" in (root / CHANGELOG).read_text("utf-8")
    assert [file.read_bytes() for file in (root / "dist").iterdir()] == [(root / VERSION).read_bytes()]
    with pytest.raises(ClickException, match="released already"):
        release.release(root)
    for version in ("9.9.0", "9.10", "v10.0.0", "9.010.0"):
        with pytest.raises(ClickException, match="cannot follow"):
            begin(root, version)

    begin(root, "9.10.0")
    assert f"| `{made[:8]}` | in development |" in (root / FORMATS).read_text("utf-8")
    git(tmp_path, "clone", "--no-tags", "--depth=1", root.as_uri(), "clone")
    monkeypatch.setattr(releases, "ROOT", tmp_path / "clone")
    with pytest.raises(pytest.skip.Exception, match="unshallow"):
        releases.export(tmp_path / "old", "9.9.0")
    git(tmp_path / "clone", "fetch", "--unshallow")
    assert releases.commit_of("9.9.0") == made


def test_a_release_gives_its_name_to_its_own_figures(root):
    results = root / release.RESULTS
    results.mkdir()
    (results / "new.json").write_text('{"quorate": "9.9.0.dev0"}')
    (results / "old.json").write_text('{"quorate": "9.8.0"}')
    commit(root, "Measure", "")
    release.release(root)

    assert [file.read_text() for file in sorted(results.iterdir())] == ['{"quorate": "9.9.0"}', '{"quorate": "9.8.0"}']


def test_a_refusal_or_a_failure_leaves_nothing_to_undo(root, monkeypatch):
    def assert_fails(why):
        before = state(root)
        with pytest.raises(ClickException, match=why):
            release.release(root)
        assert state(root) == before

    def fail_at_the_site(tree, module, *arguments):
        if module == "sphinx":
            raise ClickException("a broken link")
        leave_files(tree, module, *arguments)

    (root / "notes").touch()
    assert_fails("notes is not committed")
    (root / "notes").unlink()

    (root / "transport/new").touch()
    commit(root, "Change the product", "")
    assert_fails("has not passed test: run .ci/run --all")
    pass_checks(root)
    (root / "docs/new").touch()
    commit(root, "Change only the manual, which needs no new run", "")

    git(root, "tag", "v9.9.0")
    assert_fails("the tag v9.9.0 exists")
    git(root, "tag", "--delete", "v9.9.0")

    with monkeypatch.context() as patch:
        patch.setattr(release, "run", fail_at_the_site)
        assert_fails("a broken link")

    (root / ".git/index.lock").touch()
    assert_fails("git merge failed")
    (root / ".git/index.lock").unlink()

    assert release.release(root) == "v9.9.0"
