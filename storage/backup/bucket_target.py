"""A bucket of S3 or its kin as the target of backups, by obstore, which the extra `s3` brings.

obstore finds credentials as Amazon's libraries do: in the AWS_* variables, or by the role of the task or the machine.
It is imported by the first call, in that call's thread.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any, BinaryIO, Final

from storage.backup.location import Bucket
from storage.backup.target import (
    PATIENCE_S,
    SMALL_BYTES_MAX,
    TRANSFER_PATIENCE,
    Call,
    Entry,
    LostRaceError,
    Stored,
    Target,
)
from transport.util.text import escaped

if TYPE_CHECKING:
    from obstore.store import S3Store

PART_BYTES: Final = 8 << 20
"""Of an upload or a download. S3 takes 10,000 parts, so a backup of over 78 GiB gets larger ones."""

_PARTS_MAX: Final = 10_000
_SECRET_VARIABLE: Final = re.compile(r"AWS_\w*(KEY|KEY_ID|TOKEN|SECRET|KEY_BASE64)", re.IGNORECASE)
_SECRET_IN_URL: Final = re.compile(r"(?<=://)[^\s]*@|\?[^\s)]*")
_ANSWER: Final = re.compile(r"<Code>(\w+)</Code>(?:\s*<Message>([^<]*)</Message>)?")
_SERVER: Final = re.compile(r"(https?://[^/\s]+)")
_CAUSE: Final = re.compile(r'(?:message|error): "([^"]+)"')
_REASON_CHARS_MAX: Final = 400


class BucketTarget(Target):
    """The objects directly under one prefix."""

    def __init__(self, bucket: Bucket) -> None:
        super().__init__(str(bucket))
        self._bucket = bucket

    @cached_property
    def _store(self) -> S3Store:
        return self._connect(PATIENCE_S * 0.75)

    @cached_property
    def _transfers(self) -> S3Store:
        return self._connect(PATIENCE_S * TRANSFER_PATIENCE)

    def _connect(self, timeout_s: float) -> S3Store:
        from obstore.store import S3Store

        bucket = self._bucket
        variables = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
        endpoint = bucket.endpoint or next(filter(None, map(os.environ.get, variables)), "")
        if "@" in endpoint:
            raise OSError("the endpoint has credentials: put them into AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
        if endpoint and not endpoint.startswith(("http://", "https://")):
            raise OSError("the endpoint in AWS_ENDPOINT_URL must begin with https:// or http://")
        given: dict[str, Any] = {"endpoint": endpoint, "region": bucket.region}
        return S3Store(
            bucket.name,
            prefix=bucket.prefix or None,
            client_options={"allow_http": endpoint.startswith("http://"), "timeout": timedelta(seconds=timeout_s)},
            # Few and quick: the callers try again by themselves, and say meanwhile what is wrong.
            retry_config={"max_retries": 3, "retry_timeout": timedelta(seconds=PATIENCE_S / 4)},
            **{name: value for name, value in given.items() if value},
        )

    def _read(self, name: str) -> Stored | None:
        try:
            found = self._store.get(name)
        except FileNotFoundError:
            # A missing bucket and a wrong endpoint answer 404 too, but cannot be listed.
            if all(entry.name != name for entry in self._entries()):
                return None
            found = self._store.get(name)
        if found.meta["size"] > SMALL_BYTES_MAX:
            raise OSError("it is too large to be Quorate's")
        version = _version(found.meta["e_tag"])
        return Stored(bytes(found.bytes()), version)

    def _put(self, call: Call, name: str, data: bytes, replaces: str | None) -> str:
        from obstore.exceptions import AlreadyExistsError, PreconditionError

        try:
            done = self._store.put(name, data, mode="create" if replaces is None else {"e_tag": replaces})
        except (AlreadyExistsError, PreconditionError):
            raise LostRaceError(f"another process has written {name} at {self}") from None
        return _version(done["e_tag"])

    def _upload(self, call: Call, name: str, file: BinaryIO) -> None:
        size = file.seek(0, os.SEEK_END)
        if size <= PART_BYTES:
            self._transfers.put(name, b"".join(call.pieces(file)), use_multipart=False)
        else:
            part_bytes = max(PART_BYTES, size // _PARTS_MAX + 1)
            self._transfers.put(name, call.pieces(file), chunk_size=part_bytes, max_concurrency=2)

    def _download(self, call: Call, name: str) -> Iterator[bytes]:
        # By ranges, since the timeout is for a whole request.
        size = self._store.head(name)["size"]
        for start in range(0, size, PART_BYTES):
            yield bytes(self._transfers.get_range(name, start=start, end=min(size, start + PART_BYTES)))

    def _entries(self) -> list[Entry]:
        found = self._store.list_with_delimiter()["objects"]
        return [Entry(one["path"], one["size"], one["last_modified"].timestamp()) for one in found]

    def _delete(self, name: str) -> None:
        with suppress(FileNotFoundError):
            self._store.delete(name)

    def _explain(self, error: Exception) -> str:
        """The service's own words, or the root cause of a failed connection, or the library's first line."""
        text = str(error)
        if answer := _ANSWER.search(text):
            reason = f"{answer[1]}: {answer[2]}" if answer[2] else answer[1]
        elif (server := _SERVER.search(text)) and (causes := _CAUSE.findall(text)):
            reason = f"{server[1]}: {causes[-1]}"
        else:
            reason = text.partition("\n")[0]
        for variable, value in os.environ.items():
            if value.strip() and _SECRET_VARIABLE.fullmatch(variable):
                reason = reason.replace(value.strip(), f"${variable}")
        return escaped(_SECRET_IN_URL.sub("", reason)[:_REASON_CHARS_MAX])


def _version(e_tag: str | None) -> str:
    if not e_tag:
        raise OSError("the service gives no ETag, which conditional writes need")
    return e_tag
