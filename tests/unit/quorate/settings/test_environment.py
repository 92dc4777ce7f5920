"""Variables of options are told apart from typos and from those that Kubernetes sets."""

import os
from unittest import mock

import click
import pytest

from quorate.settings.environment import MisspeltError, Setting, unknown_variables


def test_only_a_typo_is_refused():
    """It is reported with the closest valid name."""
    names = ("QUORATE_DATA_DIR", "QUORATE_XYZ", "QUORATE_SERVICE_HOST", "QUORATE_LOCK_NAME", "EDITOR")
    with mock.patch.dict(os.environ, dict.fromkeys(names, "x"), clear=True):
        assert unknown_variables(["--data-dir"]) == ["QUORATE_XYZ"]
        os.environ["QUORATE_DATADIR"] = "x"
        with pytest.raises(MisspeltError, match=r"QUORATE_DATADIR .* QUORATE_DATA_DIR"):
            unknown_variables(["--data-dir"])


@pytest.mark.parametrize(("value", "taken"), [("7000", "7000"), ("tcp://127.0.0.1:7000", None)])
def test_the_url_of_a_service_is_no_setting(monkeypatch, value, taken):
    """A service named quorate must not change --port."""
    monkeypatch.setenv("QUORATE_PORT", value)
    option = Setting(["--port"], envvar="QUORATE_PORT")
    assert option.resolve_envvar_value(click.Context(click.Command("start"))) == taken
