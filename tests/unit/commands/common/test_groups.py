"""The help lists commands in groups, and an unknown command gets a suggestion."""

import re

import click
import pytest
from click.shell_completion import ShellComplete

from commands.common.groups import CommandGroup
from commands.root import root


@pytest.mark.parametrize(("typed", "hint"), [("strat", "'start'"), ("START", "'start'"), ("zzz", "--help")])
def test_the_suggestion_is_a_command_that_the_group_has(typed, hint):
    group = CommandGroup("quorate", [click.Command("start"), click.Command("kv")])
    with pytest.raises(click.UsageError, match=hint):
        group.resolve_command(click.Context(group), [typed])


def test_the_help_opens_with_the_purpose_and_has_every_command_in_one_group():
    context = click.Context(root, info_name="quorate")
    introduction, _, rest = root.get_help(context).partition("\nOptions:\n")
    groups = dict(re.findall(r"^(\w.*):\n((?: .*\n?)+)", rest, re.MULTILINE))
    listed = re.findall(r"^  ([a-z-]+)  +\w", "".join(groups.values()), re.MULTILINE)

    assert introduction.splitlines()[2].startswith(
        "  Quorate keeps the state of your Python application highly available."
    )
    assert groups["Run"].startswith("  run ")
    assert sorted(listed) == sorted({*root.list_commands(context), *root.commands})
    assert "..." not in rest


def test_the_help_of_a_group_cuts_no_summary_short():
    context = click.Context(root, terminal_width=60)
    commands = [root.get_command(context, name) for name in root.list_commands(context)]
    groups = [one for one in commands if isinstance(one, click.Group)]
    assert groups
    for group in groups:
        listed = group.get_help(click.Context(group, context)).partition("\nCommands:\n")[2]
        assert listed
        assert not re.search(r"[a-z,]\.\.\.$", listed, re.MULTILINE), listed


def test_completion_after_a_mistyped_command_does_not_fail():
    group = CommandGroup(commands=[click.Command("start")])
    completion = ShellComplete(group, {}, "quorate", "_QUORATE_COMPLETE")
    assert [item.value for item in completion.get_completions(["strat"], "--")] == ["--help"]
