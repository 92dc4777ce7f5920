"""A key in a variable is read as platforms deliver it, and no error quotes it."""

import json
from base64 import encodebytes

import pytest

from actors.config import ConfigError, NodeConfig
from quorate.settings.server_options import read_settings
from tests.support.command import typed
from transport import keys
from transport.errors import KeyFileError
from transport.key_text import KEY_TEXT, one_line

FILE = keys.generate()
KEY = keys.parse(FILE.encode(), "")
SECRETS = (KEY.server.secret.decode(), KEY.client.secret.decode(), one_line(FILE)[200:240])

FORMS = {"file": FILE, "line": one_line(FILE), "wrapped": encodebytes(FILE.encode()).decode()}
DELIVERIES = {
    "as it is": str,
    "final line end": "{}\n".format,
    "no padding": lambda text: text.rstrip("=\n"),
    "CRLF": lambda text: text.replace("\n", "\r\n"),
    "byte order mark": "\ufeff{}\r\n".format,
}
LINE_DELIVERIES = {"single quotes": "'{}'".format, "double quotes": '"{}"\r\n'.format, "comment": "{} # key".format}
DAMAGES = {
    "literal line ends": lambda text: f"{text}\n".replace("\n", "\\n"),
    "literal CRLF in quotes": lambda text: '"' + f"{text}\n".replace("\n", "\\r\\n") + '"',
    "JSON": lambda text: json.dumps(f"{text}\n"),
}
CHANGES = DELIVERIES | LINE_DELIVERIES | DAMAGES


def shows_a_secret(text):
    """Whether a part of the key is in it."""
    return any(secret[:12] in text for secret in SECRETS)


@pytest.mark.parametrize("delivery", DELIVERIES)
@pytest.mark.parametrize("form", FORMS)
def test_a_key_survives_its_delivery(form, delivery, monkeypatch):
    """Each form, in each way."""
    monkeypatch.setenv(KEY_TEXT, DELIVERIES[delivery](FORMS[form]))
    assert keys.load(f"env:{KEY_TEXT}") == KEY


@pytest.mark.parametrize("delivery", LINE_DELIVERIES)
def test_the_line_of_a_key_is_read_like_any_other_setting(delivery, monkeypatch):
    monkeypatch.setenv(KEY_TEXT, LINE_DELIVERIES[delivery](FORMS["line"]))
    assert keys.load(f"env:{KEY_TEXT}") == KEY


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("form", FORMS)
def test_escaped_line_ends_are_refused_with_their_cause(form, damage, monkeypatch):
    monkeypatch.setenv(KEY_TEXT, DAMAGES[damage](FORMS[form]))
    with pytest.raises(KeyFileError, match=r"has \\n in the place of line ends.*base64 -w0") as raised:
        keys.load(f"env:{KEY_TEXT}")
    assert not shows_a_secret(str(raised.value))


@pytest.mark.parametrize("form", FORMS)
def test_a_cut_text_is_refused_and_not_quoted(form, monkeypatch):
    """Nor does the error have a cause that a traceback would print."""
    for length in range(0, len(FORMS[form]) - 20, 7):
        monkeypatch.setenv("SHOP", FORMS[form][:length])
        with pytest.raises(KeyFileError, match="the variable SHOP") as raised:
            keys.load("env:SHOP")
        assert not shows_a_secret(str(raised.value))
        assert raised.value.__context__ is None


@pytest.mark.parametrize("delivery", CHANGES)
@pytest.mark.parametrize("form", FORMS)
def test_a_text_in_the_place_of_a_file_is_not_quoted(form, delivery, monkeypatch, tmp_path):
    """Commands, `hosted`, clients and settings say where it belongs."""
    text = CHANGES[delivery](FORMS[form])
    monkeypatch.setenv("QUORATE_KEY", text)
    errors = [typed("status", "--address", "127.0.0.1:1").err, typed("keys", "generate", "--client-of", text).err]
    for attempt in (lambda: read_settings(None), lambda: keys.load(text), NodeConfig(tmp_path, key_file=text).check):
        with pytest.raises((ConfigError, KeyFileError)) as raised:
            attempt()
        errors.append(str(raised.value))
    assert all(KEY_TEXT in error and not shows_a_secret(error) for error in errors), errors


def test_the_text_stands_in_only_for_a_missing_file(monkeypatch, tmp_path):
    """An image names the file, and the platform sets the variable."""
    file = tmp_path / "cluster.key"
    monkeypatch.setenv("QUORATE_KEY", str(file))
    monkeypatch.setenv(KEY_TEXT, one_line(FILE))
    assert keys.load(read_settings(None).key_file) == KEY
    keys.save(file, keys.generate())
    assert read_settings(None).key_file == file


def test_the_line_of_a_limited_client_works_in_a_variable_and_in_a_file(monkeypatch, tmp_path):
    """Its prefix may have what looks like an escaped line end."""
    monkeypatch.setenv(KEY_TEXT, FILE)
    line = typed(
        "keys", "generate", "--text", "--client-of", f"env:{KEY_TEXT}", "--role", "read", "--prefix", "a\\n"
    ).out
    monkeypatch.setenv("SHOP", line)
    keys.save(tmp_path / "shop.key", line)
    assert len(line.split()) == 1
    assert keys.load("env:SHOP") == keys.load(tmp_path / "shop.key")
    assert keys.load("env:SHOP").grant.prefixes == ("a\\n",)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_the_line_of_a_key_is_read_from_a_file_that_windows_has_saved(tmp_path, encoding):
    """It begins with a byte order mark."""
    (tmp_path / "key").write_text(f"{one_line(FILE)}\r\n", encoding)
    assert keys.load(tmp_path / "key") == KEY
