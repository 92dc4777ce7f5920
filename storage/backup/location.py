"""Where backups are kept, as people write it: a folder, or s3://BUCKET/PREFIX.

A URL takes no credentials, since command lines and settings are shown in many places. An error about a URL quotes
nothing that could be one.
"""

from __future__ import annotations

import re
from importlib.util import find_spec
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, unquote

from attrs import frozen

from transport.errors import QuorateError
from transport.util.paths import expand_home, is_quoted, lacks_home

_URL: Final = re.compile(r"\W*([a-z][a-z0-9+.-]*)://(.*)", re.IGNORECASE | re.DOTALL)
_BUCKET: Final = re.compile(r"[A-Za-z0-9][\w.-]*", re.ASCII)
_ENDPOINT: Final = re.compile(r"https?://(\[[0-9a-fA-F:.]+\]|[\w.-]+)(:\d{1,5})?(/[\w./-]*)?", re.ASCII)
_REGION: Final = re.compile(r"[\w-]*", re.ASCII)


class LocationError(QuorateError):
    """A text names no place for backups."""

    exit_code = 2


@frozen
class Bucket:
    """A prefix in a bucket of S3 or its kin. endpoint, region: "" for what the AWS_* variables say."""

    name: str
    prefix: str = ""
    endpoint: str = ""
    region: str = ""

    def __str__(self) -> str:
        return f"s3://{self.name}/{self.prefix}".rstrip("/")


def is_url(text: str) -> bool:
    """Whether a text is meant as a URL, and not as a path."""
    return _URL.match(text) is not None


def parse_location(text: str) -> Path | Bucket:
    """The folder or the bucket. Raises LocationError, also if the extra for buckets is missing."""
    if not text.isprintable():
        raise LocationError("it has characters that cannot be printed, such as a line end: leave them out")
    if is_quoted(text):
        raise LocationError("it has quotes around it, which are part of it: leave them out")
    url = _URL.match(text)
    if url is None:
        if text.lower().startswith("s3:"):
            raise LocationError("a bucket's URL begins with s3://, as in s3://BUCKET/PREFIX")
        if lacks_home(text):
            raise LocationError("this user has no home folder, so name the folder without ~")
        return Path(expand_home(text))
    scheme, rest = url[1].lower(), url[2]
    if scheme == "file" and rest.startswith("/"):
        return Path(unquote(rest))
    if scheme != "s3":
        raise LocationError(
            f"{scheme}:// is no place for backups: name a folder, or s3://BUCKET/PREFIX, with ?endpoint=URL for a "
            "service other than Amazon's"
        )
    bucket = _parse_bucket(rest)
    if find_spec("obstore") is None:
        raise LocationError("a bucket needs the extra s3: run pip install '.[s3]' in Quorate's checkout")
    return bucket


def anchored(text: str) -> str:
    """The same place for a process with another working directory."""
    return str(Path(expand_home(text)).absolute()) if text and not is_url(text) else text


def _parse_bucket(text: str) -> Bucket:
    path, _, query = text.partition("?")
    name, _, prefix = path.partition("/")
    options = dict(parse_qsl(query, keep_blank_values=True))
    if "@" in text or options.keys() - {"endpoint", "region"}:
        raise LocationError(
            "a bucket's URL takes only ?endpoint=URL&region=NAME, and no credentials: put those into "
            "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    if not _BUCKET.fullmatch(name):
        raise LocationError("the URL names no bucket: write s3://BUCKET/PREFIX, and give a host as ?endpoint=URL")
    parts = [part for part in prefix.split("/") if part]
    if {".", ".."} & set(parts):
        raise LocationError("a prefix in a bucket cannot have . or .. in it")
    if "endpoint" in options and not _ENDPOINT.fullmatch(options["endpoint"]):
        raise LocationError("the endpoint is not the URL of a server: write ?endpoint=https://HOST:PORT")
    if not _REGION.fullmatch(options.get("region", "")):
        raise LocationError("the region is not a name such as eu-west-1")
    return Bucket(name, "/".join(parts), options.get("endpoint", "").rstrip("/"), options.get("region", ""))
