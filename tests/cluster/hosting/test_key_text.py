"""Servers, commands and `hosted` take the key from a variable, and show it nowhere."""

import tarfile

import pytest

from tests.support.hosting import Host
from tests.support.pages import commands
from tests.support.terminal import Terminal
from tests.support.waiting import DEADLINE_S
from transport import keys
from transport.key_text import KEY_TEXT, decoded, one_line

pytestmark = pytest.mark.cluster


def assert_hidden(text, *contents):
    """No content has the text, or the servers' secret in it."""
    secret = keys.parse(decoded(text.encode()), "").server.secret
    assert not [content for content in contents if text.encode() in content or secret in content]


def files_in(folder):
    """The content of every file."""
    return [path.read_bytes() for path in folder.rglob("*") if path.is_file()]


@pytest.mark.slow
def test_a_server_and_commands_share_a_text_that_nothing_shows(cluster, tmp_path):
    """A handler's commands work without it."""
    terminal = Terminal(tmp_path / "terminal", cluster)
    export, start, put = commands("docs/operations/security.md", "The key in a variable")
    terminal.type(export)
    (terminal.folder / "handler").write_text("env >inherited; quorate kv put handled yes")
    with terminal.serving(f"{start} --log-level debug --event-handler 'user=sh handler'"):
        terminal.type(put, "quorate event send deploy", "quorate debug bundle bundle.tar.gz")
        terminal.type(f"{KEY_TEXT}= quorate kv get greeting", code=3)
        assert terminal.succeeds("quorate kv get handled").strip() == "yes"
    with tarfile.open(terminal.folder / "bundle.tar.gz") as bundle:
        reports = [bundle.extractfile(member).read() for member in bundle if member.isfile()]
    (terminal.folder / "variables").unlink()
    assert_hidden(terminal.variables[KEY_TEXT], *reports, *files_in(terminal.folder))
    assert "is not a setting" not in terminal.log


@pytest.mark.slow
def test_a_key_in_a_variable_is_rotated(cluster, tmp_path):
    """The server is restarted with the new text before the old one is retired."""
    terminal = Terminal(tmp_path / "terminal", cluster)
    terminal.variables |= {KEY_TEXT: (old := one_line(keys.generate())), "NEW_KEY": one_line(keys.generate())}
    with terminal.serving("quorate start"):
        terminal.type("quorate kv put a 1", "quorate keys rotate env:NEW_KEY")
    terminal.type(f"export {KEY_TEXT}=$NEW_KEY")
    with terminal.serving("quorate start"):
        terminal.type("quorate keys rotate --finish")
        assert terminal.succeeds("quorate kv get a").strip() == "1"
        terminal.type(f"{KEY_TEXT}={old} quorate kv get a", code=3)


@pytest.mark.slow_after(1)
def test_hosted_takes_the_text(tmp_path):
    """Two workers share its server, and its notes do not have the key."""
    host, text = Host(tmp_path / "host"), one_line(keys.generate())
    host.variables |= {KEY_TEXT: text}
    program = "from quorate import hosted\nwith hosted(timeout_s=60), hosted(timeout_s=60) as c: c.kv.put('a', '1')"
    with host.running("-c", program) as process:
        assert process.wait(DEADLINE_S) == 0
    assert f"env:{KEY_TEXT}" in (host.data_dir / "hosted" / "settings").read_text()
    assert_hidden(text, *files_in(host.folder))
