"""Bearer tokens: a file says what each of them allows over HTTP.

The file has the SHA-256 of each token, from which nobody can get the token:

    [[token]]
    name = "shop"                 # names the client, for example in refusals
    sha256 = "…"                  # 64 hexadecimal digits
    role = "write"                # or "read"
    prefixes = ["shop/", "lamp"]  # of the keys; [""], or no such line, is for all keys

The file is read again when it changes.  If it then has a mistake, the tokens from before stay valid.

A token for some prefixes may list and watch only the keys under them.  It does not see the events that users send by
gossip, because those belong to no key.  Any token may read the state of the servers.  But the shell commands that
handle events may contain passwords, so only a token that may write every key sees them.
"""

import asyncio
import hmac
import re
from collections.abc import Callable, Iterable
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from actors.edge.gateway.admission.permissions import missing_right
from transport.errors import QuorateError
from transport.frozen_texts import MSGSPEC_AT_ROLE, MSGSPEC_AT_TOKEN
from transport.telemetry.audit import ANONYMOUS, OK, REFUSED, AuditedChange
from transport.telemetry.logs import logger
from transport.util.paths import state_of
from transport.util.text import content_of, escaped, shortened, toml_of

Role = Literal["read", "write"]

TOKENS_MAX: Final = 1_000
"""There is a limit because each request's token is compared with all of them.  `Tokens.grant` does not stop at a match,
so that its duration tells an attacker nothing."""

_SCHEME: Final = "bearer "

_ADVICE: Final = {
    MSGSPEC_AT_ROLE: ": the role must be read or write",
    MSGSPEC_AT_TOKEN: ": write [[token]] above each token",
}
"""What to try for a validation error, by the path in the file that the end of msgspec's message names."""

log = logger("quorate.http")


class TokenFileError(QuorateError):
    """The file of the tokens cannot be used: one line that says why."""

    exit_code = 2


class TokenGrant(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What the holder of a token may do."""

    name: str
    sha256: str
    role: Role
    prefixes: list[str] = msgspec.field(default_factory=lambda: [""])

    def refusal(self, role: Role, keys: Iterable[str]) -> str:
        """Why it does not allow this role for all of these keys or prefixes; "" if it does."""
        lacks = missing_right(self.role, self.prefixes, role, keys)
        return lacks and f"the token {self.name} {lacks}"


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    token: list[TokenGrant] = []


class Tokens:
    """The tokens of one server."""

    def __init__(self, grants: Iterable[TokenGrant], path: Path | None = None) -> None:
        self._path = path
        self._read = self._seen = state_of(path)
        """The file's inode, size and time of change.  `_read` has them as of the last time that the file was read, and
        `_seen` as of the last `look`."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when the tokens were reloaded.  `Admission` sets it, to end the calls that have lost their rights."""
        self._take(grants)
        self.error = ""
        """Why the present content of the file is not used; "" if it is."""

    @classmethod
    def load(cls, path: Path) -> Tokens:
        """Read them from a file.  Raises TokenFileError."""
        # This notes the file's state before the file is read, so that `look` notices an edit in between.
        tokens = cls([], path)
        tokens._take(read_grants(path))
        return tokens

    def reload(self) -> None:
        """Make the next `look` read the file, changed or not."""
        self._read, self._seen = None, state_of(self._path)

    async def look(self) -> None:
        """Read the file again if it has changed.  The actor of HTTP or of etcd's API calls this every second.

        The file must have stayed the same since the previous look, because it could otherwise be half written.
        """
        before, self._seen = self._seen, state_of(self._path)
        if self._path is None or self._seen == self._read or self._seen != before:
            return
        self._read = self._seen
        old = {grant.name: grant for grant in self.grants}
        try:
            # In a thread, as a long file would hold up the event loop.
            self._take(await asyncio.to_thread(read_grants, self._path))
        except TokenFileError as error:
            self.error = f"{error}; the previous tokens remain in use"
            log.error("%s", self.error)
        else:
            self.error = ""
            log.info("reloaded the tokens from %s: %d are in use", self._path, len(self._grants))
        new = {grant.name: grant for grant in self.grants}
        details = {
            "added": ",".join(name for name in new if name not in old),
            "removed": ",".join(name for name in old if name not in new),
            "changed": ",".join(name for name in new if name in old and new[name] != old[name]),
        }
        AuditedChange("tokens.reload", ANONYMOUS, "file", details=details).log(REFUSED if self.error else OK)

    def _take(self, grants: Iterable[TokenGrant]) -> None:
        """Put these grants in force.  `_grants` pairs each with its hash as bytes, for `grant` to compare."""
        self.grants = list(grants)
        """The current grants.  Each reload of the file makes a new list."""
        self._grants = [(bytes.fromhex(grant.sha256), grant) for grant in self.grants]
        self.on_change()

    def grant(self, header: str) -> TokenGrant | None:
        """What the token of an Authorization header allows; None for an unknown token."""
        token = header[len(_SCHEME) :].strip() if header[: len(_SCHEME)].lower() == _SCHEME else ""
        digest = sha256(token.encode("utf-8", "surrogateescape")).digest()
        found = None
        for known, grant in self._grants:
            if hmac.compare_digest(known, digest):
                found = grant
        return found


def read_grants(path: Path) -> list[TokenGrant]:
    """Read a file of tokens.  Raises TokenFileError."""
    try:
        with path.open("rb") as file:
            tables = toml_of(content_of(file))
    except OSError as error:
        raise TokenFileError(
            f"cannot read the token file {path} ({error.strerror or error}): create it with `tokens generate`"
        ) from None
    except ValueError as error:
        raise TokenFileError(f"{path} is not a valid token file: {escaped(str(error))}") from None
    try:
        grants = msgspec.convert(_with_plain_roles(tables), _File).token
    except msgspec.ValidationError as error:
        reason = escaped(str(error))
        advice = next((advice for ending, advice in _ADVICE.items() if reason.endswith(ending)), "")
        raise TokenFileError(f"{path} is not a valid token file: {reason}{advice}") from None
    if len(grants) > TOKENS_MAX:
        raise TokenFileError(f"{path} has {len(grants)} tokens, but at most {TOKENS_MAX} are allowed")
    for grant in grants:
        if not re.fullmatch("[0-9a-fA-F]{64}", grant.sha256):
            raise TokenFileError(f"{path}: the sha256 of token {shortened(grant.name)} is not 64 hexadecimal digits")
        if not grant.name.isprintable() or not grant.prefixes:
            raise TokenFileError(f"{path}: token {shortened(grant.name)} needs a printable name, and a prefix or none")
    return grants


def _with_plain_roles(tables: dict[str, Any]) -> dict[str, Any]:
    entries = tables.get("token")
    for entry in entries if isinstance(entries, list) else ():
        if isinstance(entry, dict) and isinstance(entry.get("role"), str):
            entry["role"] = entry["role"].lower()
    return tables
