"""The commands about this program: `version` and `completion`."""

import click
from click.shell_completion import get_completion_class

from actors.edge.console.views import fields
from commands.common.printing import say_json, say_lines
from commands.common.remote import FORMATS
from quorate.settings.option_types import Choice
from transport.util.program_name import complete_variable


@click.command()
@click.argument("shell", type=Choice(["bash", "zsh", "fish"]))
@click.option(
    "--name",
    default="quorate",
    show_default=True,
    metavar="COMMAND",
    help="The name under which you run this program.",
)
def completion(shell: str, name: str) -> None:
    """Print a script that lets your shell complete commands.

    For bash, add this line to ~/.bashrc: eval "$(quorate completion bash)"

    For zsh, add this line to ~/.zshrc: eval "$(quorate completion zsh)"

    For fish, run: quorate completion fish | source
    """
    made = get_completion_class(shell)
    assert made is not None, "click has these three"
    root = click.get_current_context().find_root().command
    say_lines(made(root, {}, name, complete_variable(name)).source())


@click.command()
@click.option(
    "--format", "form", type=Choice(FORMATS), default=FORMATS[0], help="The output format. Use json for scripts."
)
def version(form: str) -> None:
    """Print the versions of Quorate, Python and the main libraries."""
    from actors.edge.gateway.operations.reports import version_report

    parts = version_report()
    if form == "table":
        say_lines(fields([("quorate", parts.pop("version")), *parts.items()]))
    else:
        say_json(parts)
