"""Paths as users write them."""

from transport.util.paths import expand_home, state_of


def test_a_tilde_is_home_unless_the_path_exists_as_written(tmp_path, monkeypatch):
    """A server may have its data in a folder named ~."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    assert expand_home("~/shop") == str(tmp_path / "shop")
    (tmp_path / "~/shop").mkdir(parents=True)
    assert expand_home("~/shop") == "~/shop"


def test_a_change_behind_a_link_is_noticed(tmp_path):
    """Kubernetes mounts secrets through links."""
    link, file = tmp_path / "link", tmp_path / "file"
    link.symlink_to(file)
    assert state_of(link) is None
    file.touch()
    before = state_of(link)
    file.write_bytes(b"new")
    assert state_of(link) != before
