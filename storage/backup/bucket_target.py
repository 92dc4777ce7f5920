"""A bucket of S3 or its kin as the target of backups, by obstore, which the extra `s3` brings.

obstore finds credentials as Amazon's libraries do: in the AWS_* variables, or by the role of the task or the machine.
It is imported by the first call, in that call's thread.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, Any, BinaryIO, Final

from storage.backup.location import Bucket
from storage.backup.target import (
    PAGE_NAMES,
    PATIENCE_S,
    PIECE_BYTES,
    SMALL_BYTES_MAX,
    TRANSFER_PATIENCE,
    Entry,
    LostRaceError,
    Stored,
    Target,
    TargetCall,
    joined,
)
from transport import spelling
from transport.telemetry.logs import logger
from transport.util.text import escaped

if TYPE_CHECKING:
    from obstore.store import S3Store

PART_BYTES: Final = 8 << 20
"""Of an upload or a download. S3 takes 10,000 parts, so a backup of over 78 GiB gets larger ones."""

_PARTS_MAX: Final = 10_000
_LARGE_BYTES: Final = 256 << 20
"""A smaller backup is uploaded one part at a time: its server may have little memory."""
_SECRET_VARIABLE: Final = re.compile(r"AWS_\w*(KEY|KEY_ID|TOKEN|SECRET|KEY_BASE64)", re.IGNORECASE)
_SECRET_IN_URL: Final = re.compile(r"(?<=://)[^\s]*@|\?[^\s)]*")
_ANSWER: Final = re.compile(r"<Code>(\w+)</Code>(?:\s*<Message>([^<]*)</Message>)?")
_SERVER: Final = re.compile(r"(https?://[^/\s]+)")
_CAUSE: Final = re.compile(r'(?:message|error): "([^"]+)"')
_REASON_CHARS_MAX: Final = 400

_S3_ENDPOINT: Final = "AWS_ENDPOINT_URL_S3"
_ENDPOINTS: Final = (_S3_ENDPOINT, "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_IN_HEADERS: Final = ("access_key_id", "session_token", "region", "default_region")
_OTHER_OPTIONS: Final = (
    "secret_access_key",
    "role_arn",
    "role_session_name",
    "web_identity_token_file",
    "virtual_hosted_style_request",
    "server_side_encryption",
    "sse_kms_key_id",
)
"""These and `_IN_HEADERS` are options of obstore, which would take AWS_NAME with every stray character."""

_log = logger("quorate.backups")


class BucketTarget(Target):
    """The objects directly under one prefix."""

    def __init__(self, bucket: Bucket) -> None:
        super().__init__(str(bucket))
        self._bucket = bucket

    def below(self, folder: str) -> Target:
        """The objects under a longer prefix."""
        return _Below(self, folder)

    def why_no_first_start(self) -> str:
        """The backups may be at another prefix or service.  That service is not asked: it may be a stranger's."""
        bucket, other = self._bucket, spelling.plain(os.environ.get(_S3_ENDPOINT, "")).rstrip("/")
        if bucket.is_first_start:
            return ""
        if bucket.may_have_comment:
            return f"--backup-to: {self} has no backup, and {spelling.COMMENT_OR_NAME}"
        if bucket.endpoint and other and _service(other) != _service(bucket.endpoint):
            return (
                f"{self} has no backup at {bucket.endpoint}, the endpoint in --backup-to, but Quorate 0.4.0 has backed "
                f"up to {escaped(_SECRET_IN_URL.sub('', other))} with these settings, the one in {_S3_ENDPOINT}: if "
                "backups are there, copy them over or name that endpoint in the URL; to begin with an empty store, add "
                "&first-start=true to the URL"
            )
        return ""

    @cached_property
    def _prefix(self) -> str:
        """The prefix as it is typed if it has objects, or else as it is meant.  A failed listing decides nothing."""
        typed = self._bucket.typed_prefix
        if not typed:
            return self._bucket.prefix
        shown = f"s3://{self._bucket.name}/{typed}"
        try:
            found = self._connect(typed, PATIENCE_S * 0.75).list_with_delimiter()["objects"]
        except Exception as error:
            raise OSError(f"it is typed as {shown!r}, which may have backups: {self._explain(error)}") from None
        if not found:
            return self._bucket.prefix
        _log.warning("%r is used as it is typed, since it has data: move that before you correct the URL", shown)
        self._shown = shown
        return typed

    @cached_property
    def _store(self) -> S3Store:
        return self._connect(self._prefix, PATIENCE_S * 0.75)

    @cached_property
    def _transfers(self) -> S3Store:
        return self._connect(self._prefix, PATIENCE_S * TRANSFER_PATIENCE)

    def _connect(self, prefix: str, timeout_s: float) -> S3Store:
        from obstore.store import S3Store

        bucket = self._bucket
        endpoint = bucket.endpoint or _endpoint_of_variables()
        # obstore prefers AWS_ENDPOINT_URL_S3 to its option `endpoint`.
        given = _options_of_variables()
        given.update(endpoint=endpoint, aws_endpoint_url_s3=endpoint)
        given["region"] = bucket.region or given["region"] or given["default_region"]
        return S3Store(
            bucket.name,
            prefix=prefix or None,
            client_options={"allow_http": endpoint.startswith("http://"), "timeout": timedelta(seconds=timeout_s)},
            # Few and quick: the callers try again by themselves, and say meanwhile what is wrong.
            retry_config={"max_retries": 3, "retry_timeout": timedelta(seconds=PATIENCE_S / 4)},
            **{name: value for name, value in given.items() if value},
        )

    def _store_for(self, size: int) -> S3Store:
        return self._transfers if size > SMALL_BYTES_MAX else self._store

    def _read(self, name: str, bytes_max: int) -> Stored | None:
        store = self._store_for(bytes_max)
        try:
            found = store.get(name)
        except FileNotFoundError:
            # A missing bucket and a wrong endpoint answer 404 too, but cannot be listed.
            if all(entry.name != name for entry in islice(self._entries(name[:-1]), PAGE_NAMES)):
                return None
            found = store.get(name)
        if found.meta["size"] > bytes_max:
            raise OSError("it is too large to be Quorate's")
        version = _version(found.meta["e_tag"])
        return Stored(bytes(found.bytes()), version)

    def _put(self, call: TargetCall, name: str, data: bytes, replaces: str | None) -> str:
        from obstore.exceptions import AlreadyExistsError, PreconditionError

        store = self._store_for(len(data))
        try:
            done = store.put(
                name, data, mode="create" if replaces is None else {"e_tag": replaces}, use_multipart=False
            )
        except (AlreadyExistsError, PreconditionError):
            raise LostRaceError(f"another process has written {name} at {self}") from None
        except Exception as error:
            if "501 Not Implemented" not in str(error):
                raise
            raise OSError("it has no conditional puts: use a service that honours If-Match and If-None-Match") from None
        return _version(done["e_tag"])

    def _upload(self, call: TargetCall, name: str, file: BinaryIO) -> None:
        size = file.seek(0, os.SEEK_END)
        if size <= PART_BYTES:
            self._transfers.put(name, joined(call.pieces(file)), use_multipart=False)
        else:
            part_bytes = max(PART_BYTES, size // _PARTS_MAX + 1)
            at_once = 2 if size > _LARGE_BYTES else 1
            self._transfers.put(name, call.pieces(file), chunk_size=part_bytes, max_concurrency=at_once)

    def _peek(self, call: TargetCall, name: str) -> bytes:
        size = self._store.head(name)["size"]
        return bytes(self._store.get_range(name, start=0, end=min(size, 1024))) if size else b""

    def _download(self, call: TargetCall, name: str) -> Iterator[bytes]:
        # By ranges, since the timeout is for a whole request.
        size = self._store.head(name)["size"]
        for start in range(0, size, PART_BYTES):
            with memoryview(self._transfers.get_range(name, start=start, end=min(size, start + PART_BYTES))) as part:
                for at in range(0, len(part), PIECE_BYTES):
                    yield bytes(part[at : at + PIECE_BYTES])

    def _entries(self, after: str) -> Iterator[Entry]:
        # obstore's listing with a delimiter takes no offset, and shows no progress. So folders are skipped here.
        pages = self._store.list(offset=after or None, chunk_size=PAGE_NAMES)
        while page := next(pages, None):
            for one in page:
                if one["path"] > after and "/" not in one["path"]:
                    yield Entry(one["path"], one["size"], one["last_modified"].timestamp())
            paths = [one["path"] for one in page]
            folder, slash, _ = paths[-1].partition("/")
            if slash and len(paths) >= PAGE_NAMES and paths == sorted(paths) and f"{folder}/~" > max(after, paths[-1]):
                after = f"{folder}/~"
                pages = self._store.list(offset=after, chunk_size=PAGE_NAMES)

    def _delete(self, names: Sequence[str]) -> None:
        try:
            self._store.delete(list(names))
        except FileNotFoundError:
            # Some services refuse a missing name, and the rest may not have been tried.
            for name in names:
                with suppress(FileNotFoundError):
                    self._store.delete(name)

    def _explain(self, error: BaseException) -> str:
        """The service's own words, or the root cause of a failed connection, or the library's first line."""
        text = str(error)
        if answer := _ANSWER.search(text):
            reason = f"{answer[1]}: {answer[2]}" if answer[2] else answer[1]
        elif (server := _SERVER.search(text)) and (causes := _CAUSE.findall(text)):
            reason = f"{server[1]}: {causes[-1]}"
        else:
            reason = text.partition("\n")[0]
        for variable, value in os.environ.items():
            if _SECRET_VARIABLE.fullmatch(variable) and (secret := spelling.free_text(value)):
                reason = reason.replace(secret, f"${variable}")
        return escaped(_SECRET_IN_URL.sub("", reason)[:_REASON_CHARS_MAX])


class _Below(BucketTarget):
    """A folder in a target."""

    def __init__(self, above: BucketTarget, folder: str) -> None:
        super().__init__(above._bucket)
        self._above, self._folder, self._shown = above, folder, f"{above}/{folder}"

    @cached_property
    def _prefix(self) -> str:
        return f"{self._above._prefix}/{self._folder}".lstrip("/")


def _endpoint_of_variables() -> str:
    for variable in _ENDPOINTS:
        if endpoint := spelling.variable(variable, spelling.plain):
            if "@" in endpoint:
                raise OSError("the endpoint has credentials: put them into AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
            if not re.fullmatch(r"https?://[\w.:/%~+=\[\]-]+", endpoint, re.ASCII):
                raise OSError(f"the endpoint in {variable} must begin with https:// or http://, and be one URL")
            return endpoint
    # It may come from a template that lacked a value, and Amazon would then get another service's backups.
    if empty := [variable for variable in _ENDPOINTS if variable in os.environ]:
        raise OSError(f"{empty[0]} is set and empty: give it the service's URL, or remove it for Amazon's")
    return ""


def _options_of_variables() -> dict[str, Any]:
    options = {name: spelling.variable(f"AWS_{name.upper()}", spelling.free_text) for name in _OTHER_OPTIONS}
    for name in _IN_HEADERS:
        value = options[name] = spelling.variable(f"AWS_{name.upper()}", spelling.plain)
        if value and not value.isprintable():
            raise OSError(f"AWS_{name.upper()} has characters that cannot be printed, as a line end: leave them out")
    return options


def _service(endpoint: str) -> str:
    """An endpoint in a form that can be compared."""
    return endpoint.lower().removesuffix(":443" if endpoint.startswith("https") else ":80")


def _version(e_tag: str | None) -> str:
    if not e_tag:
        raise OSError("the service gives no ETag, which conditional writes need")
    return e_tag
