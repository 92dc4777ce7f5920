"""An unknown command gets a suggestion."""

import click
import pytest

from commands.common.groups import Group


@pytest.mark.parametrize(
    ("typed", "hint"), [("strat", "'start'"), ("SERVE", "'start'"), ("set", "'kv put'"), ("zzz", "--help")]
)
def test_the_suggestion_is_a_command_that_the_group_has(typed, hint):
    """Typos and other programs' words are both recognised."""
    group = Group("quorate", [click.Command("start"), click.Command("kv")])
    with pytest.raises(click.UsageError, match=hint):
        group.resolve_command(click.Context(group), [typed])
