"""The quota of the key-value store: a leader refuses puts and new leases while its store is full.

Servers may have different quotas, so their stores would diverge if each checked its own while it applies a command.
Instead, the leader decides before it appends. It replaces a refused command with `OVER_QUOTA`, a command that fails on
every server with the message that the store is full.

The command is replaced and not dropped, because that uses up its number in the client's session. If an earlier copy was
applied, the client gets that copy's result. Otherwise, no late copy can be applied after the client has heard of the
refusal. The other commands of the request go on.

An envelope in the log has one command (RAW), a session's commands (SESSION), or a step of a restore of the whole store
(RESTORE). The leader's check of the memory uses `without` too.
"""

from collections.abc import Callable

from msgspec.structs import replace

from storage.backup.staging import BeginUpload, decode_step
from storage.envelope import RAW, RESTORE, SESSION
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import Commit
from storage.kv.messages.restore_protocol import RestoreInstance
from storage.kv.state.keyspace import Keyspace
from transport.protocol import decode_commands, encode_commands, encode_payload
from transport.telemetry.logs import logger
from transport.util.decoding import UNDECODABLE
from transport.util.text import amount

_ADDING = kv.Put, kv.PutMany, kv.PutIf, kv.Cas, kv.Grant, etcd.PutRequest, etcd.LeaseGrantRequest, etcd.LoadRequest

_log = logger("quorate.storage")


class Quota:
    """One server's quota. `limit` is in bytes, and 0 for none. Its alarm is on while `is_full`."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.is_full = False

    def check(self, keys: Keyspace) -> None:
        """Raise or clear the alarm after the store has changed."""
        was_full, self.is_full = self.is_full, 0 < self.limit <= keys.charged_bytes
        if self.is_full and not was_full:
            _log.warning("alarm: %s", self.alarm(keys))
        elif was_full and not self.is_full:
            _log.info("the alarm is over: the store has %s of %s", amount(keys.charged_bytes), amount(self.limit))

    def alarm(self, keys: Keyspace) -> str:
        """The line that says that the store is full."""
        return (
            f"the store is full, with {amount(keys.charged_bytes)} of {amount(self.limit)}: puts and new leases are "
            "refused until keys are deleted or --quota is raised"
        )


def with_quota(envelope: bytes, limit: int) -> bytes:
    """The envelope, with the leader's quota in it if it begins a restore. All servers then use that same limit."""
    try:
        step = decode_step(envelope[1:]) if envelope[:1] == RESTORE else None
    except ValueError:
        return envelope
    if not isinstance(step, BeginUpload) or step.plan is None:
        return envelope
    return RESTORE + encode_payload(replace(step, plan=replace(step.plan, quota=limit)))


def without_additions(envelope: bytes) -> bytes:
    """The envelope, with `OVER_QUOTA` in place of each command that could add to the store."""
    return without(envelope, _adds)


def without(envelope: bytes, refuses: Callable[[object], bool]) -> bytes:
    """The envelope, with `OVER_QUOTA` in place of each refused command. `refuses` gets them decoded."""
    kind, content = envelope[:1], envelope[1:]
    if kind != SESSION:
        return RAW + kv.OVER_QUOTA if kind == RAW and _is_refused(content, refuses) else envelope
    try:
        batch = decode_commands(content)
    except ValueError:
        return envelope
    commands = [kv.OVER_QUOTA if _is_refused(command, refuses) else command for command in batch.commands]
    return envelope if commands == batch.commands else SESSION + encode_commands(replace(batch, commands=commands))


def _is_refused(command: bytes, refuses: Callable[[object], bool]) -> bool:
    try:
        decoded = kv.decode_command(command)
        # `Limited` wraps the command of a client with restricted rights.
        return refuses(decoded.request if isinstance(decoded, kv.Limited) else decoded)
    except (etcd.EtcdError, *UNDECODABLE):
        return False  # the store refuses it, and says why


def _adds(command: object) -> bool:
    """Whether a command could add to the store.  As in etcd, a put in either branch of a transaction counts."""
    if isinstance(command, RestoreInstance):
        return command.step in ("begin", "part")
    if isinstance(command, Commit):
        # A write of None is a delete.
        return bool(command.appends or command.messages) or any(write is not None for write in command.writes.values())
    if isinstance(command, etcd.TxnRequest):
        return any(isinstance(part, _ADDING) for part in etcd.parts_of(command))
    parts = command.then + command.otherwise if isinstance(command, kv.Txn) else [command]
    return any(isinstance(part, _ADDING) for part in parts)
