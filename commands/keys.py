"""The command `keys`: make the key of a cluster, and replace it while the cluster runs.

A rotation takes each server through three stages: it accepts the new key too, then uses it, and with --finish accepts
it alone. `Rotation` (actors/keyring/rotation.py) decides what comes next, which is to list the members' keys, to tell a
member its next stage, or to wait. `_run_rotation` carries that out, and reports the outcome back to it.

The request `keys.list` gives a row for each member. A row has the fingerprints of the keys that the member accepts in
`holds`, that of the key with which it connects in `uses`, its `stage`, and an `error` if it has not answered.
"""

import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from actors.edge.console.views import columns
from actors.keyring.keyring import proof_of
from actors.keyring.rotation import Done, ListKeys, Rotation, Tell
from commands.common.atomic_file import sync_name
from commands.common.groups import CommandGroup
from commands.common.printing import say, say_lines
from commands.common.remote import Remote, remote_command
from quorate.settings.option_types import FILE, NON_EMPTY, Choice
from transport import keys as key_files
from transport.client.errors import ClientError, OutcomeUnknown, Overloaded, RequestFailed, Unreachable
from transport.errors import KeyFileError, QuorateError
from transport.key_text import KEY_TEXT, one_line
from transport.keys import ClusterKey, Role, RotationStage

_TRANSIENT = (Unreachable, OutcomeUnknown, Overloaded, RequestFailed)
"""After these errors the same request may succeed later."""

_DOES = {
    RotationStage.INSTALLED: "accepts {} too",
    RotationStage.USING: "uses {}",
    RotationStage.SETTLED: "accepts {} alone",
}


@click.group(cls=CommandGroup, no_args_is_help=True)
def keys() -> None:
    """Generate keys, and replace the key of a running cluster."""


@keys.command()
@click.argument("file", required=False, type=FILE)
@click.option(
    "--client-of",
    type=FILE,
    metavar="KEY",
    help="Generate a key file for a client of the cluster whose key file is KEY. A client's key file cannot be "
    "used to run a server.",
)
@click.option(
    "--role",
    type=Choice(["read", "write", "operate"]),
    help="With --client-of, set what the client may do. The role write includes read, and operate includes both.  "
    "[default: all]",
)
@click.option(
    "--prefix",
    "prefixes",
    type=NON_EMPTY,
    multiple=True,
    help="With --role, limit the client to keys with this prefix. Can be repeated.  [default: all keys]",
)
@click.option("--text", "as_line", is_flag=True, help=f"Write the key as one line, for the variable {KEY_TEXT}.")
def generate(
    file: Path | None, client_of: Path | None, role: Role | None, prefixes: tuple[str, ...], as_line: bool
) -> None:
    """Generate a cluster key or a backup key.

    The key is written to FILE, which only you can read, or to stdout if you give no FILE. Copy the file to every
    server, and start each server with --key FILE or --backup-key FILE.
    """
    if role is not None and client_of is None:
        raise click.UsageError(
            "--role applies only to a client's key file. Add --client-of KEY, where KEY is the cluster's key file"
        )
    if prefixes and role not in ("read", "write"):
        raise click.UsageError(
            "--prefix limits which keys a client may read or write, so it needs --role read or --role write"
        )
    if sum(len(prefix.encode()) + 2 for prefix in prefixes) > key_files.PREFIXES_BYTES_MAX:
        raise click.UsageError(
            f"the prefixes are longer than {key_files.PREFIXES_BYTES_MAX} bytes in total. Choose fewer or shorter "
            "prefixes"
        )
    if client_of is None:
        text = key_files.generate()
    elif role is None:
        text = key_files.client_only(key_files.load(client_of))
    else:
        text = key_files.limited_client(key_files.load(client_of), role, prefixes or ("",))
    written = f"{one_line(text)}\n" if as_line else text
    if file is None:
        say_lines(written.removesuffix("\n"))
        return
    key_files.save(file, written)
    sync_name(file)
    kind = "a client's key for the cluster" if client_of else "a key for --key or --backup-key"
    keys_of = f" {', '.join(prefixes) or 'all keys'}" if role != "operate" else ""
    rights = f", which may {role}{keys_of}" if role else ""
    say(f"{file}: {kind}{rights}, fingerprint {key_files.parse(text.encode(), str(file)).fingerprint}", err=True)


@keys.command("list")
@remote_command()
def list_keys(remote: Remote) -> None:
    """Show which keys the members accept, and which key they use.

    Keys are shown by their fingerprints. The exit code is 1 if a member does not answer, or if the members do not
    all have the same keys.
    """
    rows = remote.ask("keys.list")
    remote.show(rows, keys_view)
    mismatch = differences(rows)
    if mismatch:
        raise QuorateError(mismatch)


@keys.command()
@click.argument("new_key_file", required=False, type=FILE)
@click.option(
    "--finish", is_flag=True, help="Complete the rotation, so that the servers accept only the key given with --key."
)
@click.option(
    "--force", is_flag=True, help="With --finish, do not wait for members that are down. Those members are locked out."
)
@remote_command()
def rotate(remote: Remote, new_key_file: Path | None, finish: bool, force: bool) -> None:
    """Replace the key of a running cluster.

    First run 'keys rotate NEW_KEY_FILE --key OLD_KEY_FILE'. Every server then accepts both keys, and uses the new
    key. Next, copy the new file to all servers and clients. Finally, run 'keys rotate --finish --key NEW_KEY_FILE',
    after which the servers refuse the old key.

    If a key is in an environment variable, write env:NAME instead of a file name. If a step is interrupted, run it
    again.
    """
    begins = new_key_file is not None
    if begins == finish or (force and not finish):
        raise click.UsageError(
            "give either NEW_KEY_FILE to begin a rotation, or --finish to complete it. --force works only with --finish"
        )
    if remote.key_file is None:
        raise click.UsageError("--key FILE is missing: a rotation needs the current key of the cluster")
    held = _cluster_key(key_files.load(remote.key_file), remote.key_file)
    # With --finish, the key of --key is the new key itself.
    new = held if new_key_file is None else _cluster_key(key_files.load(new_key_file), new_key_file)
    rotation = Rotation(
        new.fingerprint, RotationStage.SETTLED if finish else RotationStage.USING, time.monotonic(), force=force
    )
    off = _run_rotation(remote, held, new, rotation)
    rows = remote.ask("keys.list")
    remote.show(rows, keys_view)
    advice = (
        "start it with --key NEW_KEY_FILE"
        if finish
        else "it will get the new key when you start it again, with either key file"
    )
    for name in off:
        say(f"{name} is down: {advice}", err=True)
    if not finish and all(len(row["holds"]) <= 1 for row in rows):
        say(f"the cluster already uses only {new.fingerprint}, so nothing was changed", err=True)
    elif not finish:
        say(
            f"the servers now accept both keys, and use {new.fingerprint}. When every server and client has the new "
            "file, run: keys rotate --finish --key NEW_KEY_FILE",
            err=True,
        )


def _cluster_key(key: ClusterKey, file: Path) -> ClusterKey:
    if not key.can_serve:
        raise KeyFileError(f"{file} is a client's key file, but a rotation needs the cluster's key file")
    return key


def _run_rotation(remote: Remote, held: ClusterKey, new: ClusterKey, rotation: Rotation) -> Sequence[str]:
    """Carry out the steps of a rotation, and return the names of the members that were down.

    held: the key of --key. Each request has its own connection, because a step may cut the previous one.
    """
    # This first request is not tried again: a wrong address or key should be reported at once.
    rotation.seen(time.monotonic(), remote.ask("keys.list"))
    while not isinstance(action := rotation.next(time.monotonic()), Done):
        try:
            if isinstance(action, ListKeys):
                rotation.seen(time.monotonic(), remote.ask("keys.list"))
            elif isinstance(action, Tell):
                _tell(remote, held, new, rotation, action)
            else:
                time.sleep(action.wait_s)
        except _TRANSIENT as error:
            rotation.failed(time.monotonic(), str(error))
    if action.error:
        raise QuorateError(f"the rotation to key {new.fingerprint} has stopped: {action.error}")
    return action.off


def _tell(remote: Remote, held: ClusterKey, new: ClusterKey, rotation: Rotation, step: Tell) -> None:
    """Tell one member its next stage. The request's `proof` shows that we have the cluster key `held`."""
    text = key_files.to_text(new)
    proof = proof_of(held, step.member, step.stage.value, text)
    try:
        remote.ask("keys.step", {"member": step.member, "stage": step.stage.value, "new": text, "proof": proof})
    except _TRANSIENT:
        raise
    except ClientError as error:
        rotation.refused(step.member, str(error))
    else:
        say(f"{step.name}: {_DOES[step.stage].format(new.fingerprint)}", err=True)
        rotation.told(time.monotonic())


def keys_view(rows: Sequence[dict[str, Any]]) -> str:
    """How many members accept each key, and then the keys of each member."""
    counts = Counter(key for row in rows for key in row["holds"])
    used = Counter(row["uses"] for row in rows)
    lines = [f"{key}  [{count}/{len(rows)}]  used by {used[key]}" for key, count in counts.most_common()]
    members = [{**row, "accepts": " ".join(row["holds"])} for row in rows]
    listed = columns(("NAME", "ADDRESS", "STATUS", "USES", "ACCEPTS", "ERROR"), members)
    return "\n".join([*(lines or ["no member has a key"]), "", listed])


def differences(rows: Sequence[dict[str, Any]]) -> str:
    """How the members' keys differ, in one line; "" if they are the same."""
    silent = [f"{row['name']} did not report its keys ({row['error']})" for row in rows if row["error"]]
    # A member is reported if its stage or its keys differ from those that most members have.
    states = Counter((row["stage"], *row["holds"]) for row in rows if not row["error"])
    usual = states.most_common(1)[0][0] if states else ()
    odd = [
        f"{row['name']} uses {row['uses'] or 'no key'} and accepts {' '.join(row['holds']) or 'anybody'}"
        for row in rows
        if not row["error"] and (row["stage"], *row["holds"]) != usual
    ]
    return "; ".join(silent + odd)
