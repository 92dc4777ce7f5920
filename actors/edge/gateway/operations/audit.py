"""Decides what the audit log says about an operator's change, such as `leave` or a restore.

When such a request comes, the gateway makes an `AuditedChange` (transport/telemetry/audit.py) with the arguments that
`details_of` picks.  When it is answered, `log_answer` writes one line with the outcome: ok, refused or unknown.
"""

from itertools import islice
from typing import Final

from storage.backup.staging import CommitUpload, decode_step
from transport.protocol import Code, decode_payload
from transport.telemetry.audit import OK, REFUSED, UNKNOWN, VALUE_CHARS_MAX, AuditedChange
from transport.wire import WireError

_SHOWN: Final = "actor address force instance member name peers prune replace revision stage target"
"""The arguments that may be logged.  Others may be secret, like the key of a rotation."""

_OUTCOMES: Final[dict[str, str]] = {
    Code.OK: OK,
    Code.OUTCOME_UNKNOWN: UNKNOWN,
    Code.TIMEOUT: UNKNOWN,
    Code.FAILED: UNKNOWN,
}
"""The outcome for each code of a response.  Every other code is logged as a refusal."""


def only_stages(step: bytes) -> bool:
    """Whether a step of a restore only uploads data, and changes no key.  There may be thousands, which get no line."""
    try:
        return not isinstance(decode_step(step), CommitUpload)
    except ValueError:
        return False


def details_of(payload: bytes) -> dict[str, object]:
    """The arguments to log from a request's payload.  There are none if it is large, damaged or not a map.

    The tags that the operation `tags` puts or removes are only counted, because even their names may be private.
    """
    try:
        arguments = decode_payload(payload) if len(payload) < 64 << 10 else None
    except WireError:
        return {}
    if not isinstance(arguments, dict):
        return {}
    tags = {name: len(some) for name in ("put", "remove") if isinstance(some := arguments.get(name), dict | list)}
    return {name: _flat(arguments.get(name)) for name in _SHOWN.split()} | tags


def _flat(value: object) -> object:
    """A value for one line of the log.  A list or a map becomes its texts or its keys, with commas between them."""
    if isinstance(value, dict | list):
        return ",".join(item for item in islice(value, VALUE_CHARS_MAX) if isinstance(item, str))
    return value


def log_answer(change: AuditedChange | None, code: str) -> None:
    """Write the audit line for a response with this code.  `change` is None for a request that needs no line."""
    if change is not None:
        # `quorate restore` and `quorate compact` report their own stages to the server.  If one reports that it has
        # failed, it may still have done a part of its work.
        has_failed = code == Code.OK and change.details.get("stage") == "failed"
        change.log(
            UNKNOWN if has_failed else _OUTCOMES.get(code, REFUSED), "" if code in (Code.OK, Code.REFUSED) else code
        )
