"""Settings are tested as users give them: to commands."""

from tests.unit.commands.conftest import play

__all__ = ["play"]
