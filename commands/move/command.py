"""The command `move`: its options, its signals and its report.  The work is in mover.py."""

import os
import signal
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import click

from commands.common.printing import say, say_json
from quorate.settings.environment import environment
from quorate.settings.option_types import FILE, NON_EMPTY, TIMEOUT, Choice, Text
from transport.system.loops import on_signal
from transport.util.text import counted, shortened

if TYPE_CHECKING:
    from commands.move.endpoints import ClusterAccess


def _urls(text: str) -> list[str]:
    """The client URLs in a list with commas, without repeats. HOST:PORT alone means http. Raises ValueError."""
    urls = []
    for one in map(str.strip, text.split(",")):
        if "@" in one:
            raise ValueError("a URL cannot contain a user name. Use --source-user or --target-user instead")
        url = urlsplit(one if "://" in one else f"http://{one}")
        if url.scheme not in ("http", "https") or not url.hostname or not url.port or url.path.strip("/"):
            raise ValueError(f"{shortened(one)} is not a client URL: write http://HOST:PORT or https://HOST:PORT")
        urls.append(f"{url.scheme}://{url.netloc}")
    return list(dict.fromkeys(urls))


def _options_of(side: str) -> list[click.Parameter]:
    """The options for logging in to one cluster. side: "source" or "target"."""
    variable = environment(f"{side}-password")
    user = (
        f"Log in to the {side} as this user, who needs access to all keys. The command reads the password from "
        f"{variable}, or asks you for it."
    )
    return [
        click.Option([f"--{side}-user"], type=NON_EMPTY, metavar="NAME", help=user),
        click.Option(
            [f"--{side}-cacert"],
            type=FILE,
            help=f"The CA certificate with which to verify the {side}.  [default: the system's CAs]",
        ),
        click.Option([f"--{side}-cert"], type=FILE, help=f"A client certificate for the {side}."),
        click.Option([f"--{side}-key"], type=FILE, help=f"The private key of --{side}-cert."),
    ]


@click.command()
@click.argument("source", type=Text(_urls))
@click.argument("target", type=Text(_urls))
@click.option(
    "--follow",
    is_flag=True,
    help="Keep copying new changes until you press Ctrl-C or send SIGTERM, and only then begin the last step.",
)
@click.option("--replace", is_flag=True, help="Delete all keys and leases of the target first.")
@click.option(
    "--renumber",
    is_flag=True,
    help="When you move into etcd, keep only the order of the revisions, not their numbers. Fencing tokens may "
    "then decrease.",
)
@click.option(
    "--timeout",
    type=TIMEOUT,
    default=60.0,
    show_default=True,
    help="Give up if a cluster is unavailable for this long.",
)
@click.option(
    "--format", "form", type=Choice(["text", "json"]), default="text", help="The output format. Use json for scripts."
)
def move(follow: bool, replace: bool, renumber: bool, timeout: float, form: str, **given: Any) -> None:
    """Copy a running etcd into Quorate, or back.

    SOURCE and TARGET are the client URLs of etcd, or the --etcd addresses of Quorate. List all servers, separated
    by commas, so that the move can continue if a server dies. The source is never changed, and its data must fit
    into the memory of this command. The target must be empty.

    In its last step, the command waits until nothing has been written to the source for a second. It then compares
    all keys and leases, and renews the leases. If the move fails or is interrupted, run the command again with
    --replace.
    """
    import asyncio

    from commands.move.mover import Mover

    # `given` has the two arguments, and the options such as --source-user, which are attached below this function.
    source, target = (
        _access(side, given[side], *(given[f"{side}_{option}"] for option in ("user", "cacert", "cert", "key")))
        for side in ("source", "target")
    )
    mover = Mover(lambda line: say(line, err=True), follow=follow, replace=replace, renumber=renumber)

    def interrupt(task: asyncio.Task[Any]) -> None:
        # With --follow, the first signal after all keys were copied once (`is_in_step`) starts the last step. Any other
        # signal aborts the move.
        if mover.is_following and mover.is_in_step:
            mover.is_following = False
            say("starting the last step. Press Ctrl-C again to abort the move", err=True)
        else:
            task.cancel()

    async def run() -> dict[str, Any]:
        task = asyncio.create_task(mover.run(source, target, timeout))
        for number in (signal.SIGINT, signal.SIGTERM):
            on_signal(number, interrupt, task)
        return await task

    try:
        report = asyncio.run(run())
    except asyncio.CancelledError:
        # `interrupt` has aborted the move, so we end as any other command does after Ctrl-C.
        raise KeyboardInterrupt from None
    if form == "json":
        say_json(report)
    else:
        revisions = "the same revisions" if report["same_revisions"] else "higher revisions in the same order"
        moved = f"{counted(report['keys'], 'key')} and {counted(report['leases'], 'lease')}"
        advice = "point the programs at the target now"
        if report["renumbered"]:
            revisions = "new revisions in the same order"
            advice = "reset stored revisions and fencing tokens, then restart the programs at the target"
        say(f"moved and verified {moved}, with {revisions}: {advice}")


move.params += [*_options_of("source"), *_options_of("target")]


def _access(
    side: str, urls: list[str], user: str | None, cacert: Path | None, cert: Path | None, key: Path | None
) -> ClusterAccess:
    """Make the `ClusterAccess` of the source or the target from its options, and ask for a missing password."""
    import ssl

    from commands.move.endpoints import ClusterAccess

    if key and not cert:
        raise click.UsageError(f"--{side}-key needs --{side}-cert")
    if (cacert or cert) and not all(url.startswith("https") for url in urls):
        raise click.UsageError(f"you gave certificates for the {side}, so its URLs must begin with https://")
    try:
        tls = ssl.create_default_context(cafile=cacert)
        # etcdctl accepts the authority that a plain `openssl req -x509` makes, although it declares no key usage.
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if cert:
            tls.load_cert_chain(cert, key)
    except OSError as error:
        files = ", ".join(str(file) for file in (cacert, cert, key) if file)
        raise click.UsageError(f"cannot use the PEM files of the {side} ({files}): {error.strerror}") from None
    name, _, password = (user or "").partition(":")
    variable = environment(f"{side}-password")
    password = password or os.environ.get(variable, "")
    if name and not password:
        if not os.isatty(0):
            raise click.UsageError(f"--{side}-user needs a password: set {variable}")
        password = click.prompt(f"Password at the {side}", hide_input=True, err=True)
    return ClusterAccess(side, urls, tls, name, password)
