"""Keys, changes and transactions as JSON, for the command line and HTTP.

    {"when": [{"key": "lock", "test": "==", "revision": 0}],
     "then": [{"op": "put", "key": "lock", "value": "me"}],
     "otherwise": [{"op": "get", "key": "lock"}]}

An unknown field is refused: a misspelt condition would otherwise be ignored.

`parse_txn` turns such a text into an encoded command of the store. Each struct for a part of the text has a method
`made`, which gives the store's own form of that part. Before a caller sends the command, it can learn its keys
(`keys_of`), the size of its answer (`reads_of`) and its errors (`command_error`). The `_report` functions turn results
into dicts for JSON.
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Iterable
from typing import Any, get_args

import msgspec

from storage.kv.messages.protocol import (
    TXN_OPS_MAX,
    Answered,
    Change,
    Compare,
    Delete,
    Failed,
    Found,
    Get,
    Leased,
    Op,
    Put,
    Test,
    Txn,
    decode_command,
    txn,
    txn_error,
)
from transport.frozen_texts import MSGSPEC_AT_OP, MSGSPEC_AT_TEST, MSGSPEC_NO_OP, MSGSPEC_POSITION
from transport.util.text import decoded_text, escaped, odd_character, shortened


class TransactionError(ValueError):
    """The JSON is not a transaction; the text says why."""


class TooManyOperationsError(TransactionError):
    """The transaction is beyond the store's limit."""


class _Value(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The base of a put and of a comparison, which give their value either as text or in base64."""

    value: str | None = None
    value_base64: str | None = None

    def raw(self) -> bytes:
        """The value as bytes."""
        if self.value is not None and self.value_base64 is None:
            return self.value.encode()
        if self.value is not None or self.value_base64 is None:  # Both are given, or neither is.
            raise TransactionError("give exactly one of `value` and `value_base64`")
        try:
            return b64decode(self.value_base64, validate=True)
        except ValueError as error:
            raise TransactionError(f"value_base64 of {shortened(self.value_base64)}: {error}") from None


class _JsonCompare(_Value, forbid_unknown_fields=True, kw_only=True):
    key: str
    test: Test = "=="
    revision: int | None = None

    def made(self) -> Compare:
        """A comparison of the key's revision or of its value, whichever of the two is given."""
        if self.revision is None:
            if self.value is None and self.value_base64 is None:
                raise TransactionError(f"the comparison of {shortened(self.key)} has neither a revision nor a value")
            return Compare(self.key, "value", self.test, self.raw())
        if self.value is not None or self.value_base64 is not None:
            raise TransactionError("a comparison can have a revision or a value, but not both")
        return Compare(self.key, "revision", self.test, self.revision)


class _JsonPut(_Value, tag="put", tag_field="op", forbid_unknown_fields=True, kw_only=True):
    key: str
    lease: int = 0

    def made(self) -> Op:
        if self.lease < 0:
            raise TransactionError(f"the lease of {shortened(self.key)} must be the id of a lease, not {self.lease}")
        return Put(self.key, self.raw(), self.lease)


class _Delete(msgspec.Struct, tag="delete", tag_field="op", forbid_unknown_fields=True):
    key: str

    def made(self) -> Op:
        return Delete(self.key)


class _Get(msgspec.Struct, tag="get", tag_field="op", forbid_unknown_fields=True):
    key: str

    def made(self) -> Op:
        return Get(self.key)


class _Txn(msgspec.Struct, forbid_unknown_fields=True):
    then: list[_JsonPut | _Delete | _Get]
    when: list[_JsonCompare] = []
    otherwise: list[_JsonPut | _Delete | _Get] = []


_ERROR_CHARS_MAX = 1_000
"""The decoder's error is cut to this length, because it quotes an unknown field, however long that is."""
_decode = msgspec.json.Decoder(_Txn).decode


def parse_txn(text: bytes) -> bytes:
    """The command for a transaction in JSON. Raises TransactionError."""
    if not text:
        raise TransactionError("it is empty")
    try:
        content = decoded_text(text)  # This also reads UTF-16 and byte-order marks, as Windows writes them.
    except ValueError as error:
        raise TransactionError(str(error)) from None
    try:
        parsed = _decode(content)
    except (ValueError, RecursionError) as error:
        raise TransactionError(_explained(escaped(str(error)[:_ERROR_CHARS_MAX]), content)) from None
    for part in (parsed.when, parsed.then, parsed.otherwise):
        if len(part) > TXN_OPS_MAX:
            raise TooManyOperationsError(f"{len(part)} keys at once; the limit is 1 to {TXN_OPS_MAX}")
    when = [compare.made() for compare in parsed.when]
    try:
        return txn(when, [op.made() for op in parsed.then], [op.made() for op in parsed.otherwise])
    except OverflowError:  # JSON has ints of any size, but MessagePack does not.
        raise TransactionError("a revision or a lease in it has more than 64 bits") from None


def _explained(error: str, text: str) -> str:
    """Improve msgspec's error about this text. The MSGSPEC_ constants are the pieces by which errors are recognized.

    A syntax error gets a line and a column in place of its "(byte 17)". An error about the field `op` or `test` gets
    the list of the valid words.
    """
    if found := re.search(MSGSPEC_POSITION, error):
        before = text.encode()[: int(found[1])].decode(errors="ignore")
        line, column = before.count("\n") + 1, len(before) - before.rfind("\n")
        odd = odd_character(text[len(before) :])  # This is advice about a curly quote or the like there, or else "".
        return f"{error[: found.start()]}(line {line}, column {column}){odd and f': {odd}'}"
    if error.endswith(MSGSPEC_AT_OP) or MSGSPEC_NO_OP in error:
        return f"{error}: the operations are put, delete and get"
    if error.endswith(MSGSPEC_AT_TEST):
        return f"{error}: the tests are {', '.join(get_args(Test))}"
    return error


def keys_of(command: bytes) -> set[str]:
    """The keys that a transaction compares, reads or writes."""
    decoded = _decoded(command)
    return {item.key for part in (decoded.when, decoded.then, decoded.otherwise) for item in part}


def reads_of(command: bytes) -> int:
    """How many values a transaction returns at most."""
    decoded = _decoded(command)
    return max(sum(isinstance(op, Get) for op in branch) for branch in (decoded.then, decoded.otherwise))


def command_error(command: bytes) -> Failed | None:
    """Why every server refuses a transaction, whatever its state; None if they take it."""
    return txn_error(_decoded(command))


def _decoded(command: bytes) -> Txn:
    decoded = decode_command(command)
    assert isinstance(decoded, Txn), "parse_txn makes transactions"
    return decoded


def answer_report(answered: Answered) -> dict[str, Any]:
    """The result of a transaction. A get gives the key or null, a delete whether it was there, a put null."""
    results = [pair_report(result) if isinstance(result, Found) else result for result in answered.results]
    return {"succeeded": answered.succeeded, "revision": answered.revision, "results": results}


def pair_report(found: Found) -> dict[str, Any]:
    """A key as `kv get` and HTTP show it; a value that is no text comes as `value_base64`."""
    return {"key": found.key, **_value_report(found.value), "revision": found.revision}


def lease_report(leased: Leased) -> dict[str, Any]:
    """A lease as `lease show` and HTTP show it."""
    return {
        "lease": leased.lease,
        "ttl_s": leased.ttl_ms / 1000,
        "left_s": leased.left_ms / 1000,
        "keys": leased.keys,
    }


def update_report(revision: int, changes: Iterable[Change]) -> dict[str, Any]:
    """What one command changed, as `kv watch` and HTTP show it."""
    rows = [
        {"key": change.key, "deleted": True}
        if change.value is None
        else {"key": change.key, **_value_report(change.value)}
        for change in changes
    ]
    return {"revision": revision, "changes": rows}


def _value_report(value: bytes) -> dict[str, Any]:
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": b64encode(value).decode()}
