"""The audit: one line of the logger `quorate.audit` for each change that an operator makes or tries.

No log level hides these lines, and while the output is stuck they have their own backlog, so other lines cannot push
them out.  Only the lines of denied attempts have a rate limit, because anybody can make thousands of those.  That limit
applies to each caller separately.
"""

import json
import logging
import re
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from msgspec import Struct

from transport.telemetry.logs import logger

AUDIT: Final = "quorate.audit"
ANONYMOUS: Final = "anonymous"
VALUE_CHARS_MAX: Final = 200

# The outcomes. A change gets DENIED if the caller lacks the right to it, REFUSED if it fails for another reason, and
# UNKNOWN if it may or may not have been made.
OK: Final = "ok"
DENIED: Final = "denied"
REFUSED: Final = "refused"
UNKNOWN: Final = "unknown"

counts = Counter(dict.fromkeys((OK, DENIED, REFUSED, UNKNOWN), 0))
"""The changes in this process by outcome, also those whose lines were left out."""

_log = logger(AUDIT, burst=sys.maxsize)
_log.setLevel(_log.level or logging.INFO)
_denials = logger(f"{AUDIT}.denied")


class AuditedChange(Struct, frozen=True):
    """What an operator asks for.

    who: the identity that the caller has proved with its key file or token, or ANONYMOUS.
    via: the way by which the request came, such as "port", "etcd", "console" or "signal".
    details: further fields for the line. They must never hold a secret, nor a key or value of the store.
    """

    action: str
    who: str
    via: str
    host: str = ""
    details: Mapping[str, object] = {}

    def fields(self, outcome: str, error: str = "") -> dict[str, str]:
        """The non-empty fields of the audit line."""
        head = {"action": self.action, "outcome": outcome, "error": error, "who": self.who, "via": self.via}
        fields = {**head, "from": self.host, **self.details}
        return {name: _cut(str(value)) for name, value in fields.items() if value}

    def log(self, outcome: str, error: str = "") -> None:
        """Write the audit line."""
        counts[outcome] += 1
        fields = self.fields(outcome, error)
        if outcome == DENIED:
            _denials.warning("%s", logfmt(fields), extra={"audit": fields, "kind": self.who})
        else:
            _log.info("%s", logfmt(fields), extra={"audit": fields})

    @contextmanager
    def logged(self) -> Iterator[None]:
        """Write the audit line when the `with` block ends. An exception records REFUSED, and a cancellation UNKNOWN."""
        outcome = UNKNOWN
        try:
            yield
            outcome = OK
        except Exception:
            outcome = REFUSED
            raise
        finally:
            self.log(outcome)


def _cut(text: str) -> str:
    return text if len(text) <= VALUE_CHARS_MAX else f"{text[:VALUE_CHARS_MAX]}..."


def logfmt(fields: Mapping[str, str]) -> str:
    """Fields as NAME=VALUE.  A value is quoted if it could pass for another field or line."""
    return " ".join(
        f"{name}={value if re.fullmatch(r'[-A-Za-z0-9_.,:/@]+', value) else json.dumps(value)}"
        for name, value in fields.items()
    )
