"""Parses where backups are kept, as people write it: a folder, file:///PATH, s3://BUCKET/PREFIX or gs://BUCKET/PREFIX.

A URL takes no credentials, because command lines and settings are shown in many places. An error about a URL quotes
nothing that could be a credential.

People paste such a text with blanks, quotes or a comment around it. Release 0.4.0 took those for a part of the name,
and may have stored backups there. So a URL is parsed twice: without those additions, and as it was typed. If the two
differ, the outcome is one of these:

    s3://bucket/shop # live    the prefix is "shop", unless the target later finds objects under "shop # live"
    s3://bucket/shop #2        the prefix is "shop #2", because a # directly before a word may belong to the name

`spelling` has the rules for such additions, which all settings share.
"""

import re
from importlib.util import find_spec
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, unquote

from attrs import evolve, field, frozen

from transport import spelling
from transport.errors import QuorateError
from transport.util.paths import is_quoted, lacks_home

_URL: Final = re.compile(r"\W*([a-z][a-z0-9+.-]*)://(.*)", re.IGNORECASE | re.DOTALL)
"""Its groups are the scheme and the rest. It allows blanks and quotes in front, so that `is_url` takes raw text."""
_BUCKET: Final = re.compile(r"[A-Za-z0-9][\w.-]*", re.ASCII)
_ENDPOINT: Final = re.compile(r"https?://(\[[0-9a-fA-F:.]+\]|[\w.-]+)(:\d{1,5})?(/[\w./-]*)?", re.ASCII)
_REGION: Final = re.compile(r"[\w-]*", re.ASCII)


class LocationError(QuorateError):
    """A text names no location for backups."""

    exit_code = 2


@frozen
class Bucket:
    """A prefix in a bucket of Amazon S3, of a service with the same API, or of Google Cloud Storage.

    endpoint, region: "" for what the AWS_* variables say.
    is_first_start: the URL has first-start=true, so founders that find no backup may begin with an empty store.
    is_google: the URL begins with gs://.
    typed_prefix: the prefix with the blanks or the comment that were typed after it, or "". The target uses it in place
        of `prefix` if it has objects.
    may_have_comment: the prefix was kept as it was typed, although its end may have been meant as a comment.
    """

    name: str
    prefix: str = ""
    endpoint: str = ""
    region: str = ""
    is_first_start: bool = False
    is_google: bool = field(default=False, kw_only=True)
    typed_prefix: str = field(default="", eq=False)
    may_have_comment: bool = field(default=False, eq=False)

    def __str__(self) -> str:
        return f"{'gs' if self.is_google else 's3'}://{self.name}/{self.prefix}".rstrip("/")


def is_url(text: str) -> bool:
    """Whether a text is meant as a URL, and not as a path."""
    return _URL.match(text) is not None


def parse_location(text: str) -> Path | Bucket:
    """The folder or the bucket. Raises LocationError, also for a bucket if the package obstore is not installed."""
    plain = spelling.plain(text)  # This removes the blanks, the quotes and the comment.
    if not plain.isprintable():
        raise LocationError("it has characters that cannot be printed, such as a line end: leave them out")
    if text and not plain:
        raise LocationError("it has only blanks, quotes or a comment: name a place, or leave it out")
    if not is_url(plain):
        return _parse_folder(text)
    normalized, typed = _parse_url(plain), _as_typed(text)
    if isinstance(normalized, Path):
        # It is a file:// URL, so the disk can tell at once which of the two folders exists.
        return Path(spelling.existing(str(typed or normalized), str(normalized)))
    normalized = evolve(normalized, prefix=spelling.trimmed(normalized.prefix).strip("/"))
    if not isinstance(typed, Bucket) or typed == normalized:
        return normalized
    # The two readings differ. The typed one wins if the "comment" may be a part of the name, as in `shop #2`, or if
    # they differ in more than the prefix, for example because the options come after the #.
    if spelling.may_be_comment(text) or evolve(typed, prefix=normalized.prefix) != normalized:
        return evolve(typed, may_have_comment=True)
    # Only a listing can tell whether the typed prefix has data, so the target decides later.
    return evolve(normalized, typed_prefix=typed.prefix)


def _parse_folder(text: str) -> Path:
    """The folder that a text names. A mistyped URL is refused, because it would otherwise pass for a relative path."""
    if spelling.plain(text).lower().startswith("s3:"):
        raise LocationError("a bucket's URL begins with s3://, as in s3://BUCKET/PREFIX")
    if spelling.plain(text).lower().startswith("gs:/"):
        raise LocationError("a bucket's URL has two slashes, as in gs://BUCKET/PREFIX")
    try:
        folder = spelling.path(text)
    except spelling.SpellingError:
        raise LocationError(f"it {spelling.COMMENT_OR_NAME}") from None
    if lacks_home(folder):
        raise LocationError("this user has no home folder, so name the folder without ~")
    return Path(folder)


def _as_typed(text: str) -> Path | Bucket | None:
    """The location that 0.4.0 used for this URL, with blanks and comments as part of it. None if it is not valid so."""
    text = text.strip("\r\n\ufeff")
    try:
        return _parse_url(text) if text.isprintable() and not is_quoted(text) else None
    except LocationError:
        return None


def _parse_url(text: str) -> Path | Bucket:
    url = _URL.match(text)
    assert url is not None
    scheme, rest = url[1].lower(), url[2]
    if scheme == "file" and rest.startswith("/"):
        return Path(unquote(rest))
    if scheme not in ("s3", "gs"):
        raise LocationError(
            f"backups cannot be stored at {scheme}://: name a folder, gs://BUCKET/PREFIX, or s3://BUCKET/PREFIX, and "
            "add ?endpoint=URL for a service other than Amazon's"
        )
    bucket = evolve(_parse_bucket(rest), is_google=scheme == "gs")
    if find_spec("obstore") is None:
        raise LocationError("a bucket needs the extra s3 (pip install obstore pynacl)")
    return bucket


def anchored(text: str) -> str:
    """Make a folder's path absolute, so that a process with another working directory finds the same folder."""
    return str(_parse_folder(text).absolute()) if text and not is_url(text) else text


def _parse_bucket(text: str) -> Bucket:
    path, _, query = text.partition("?")
    name, _, prefix = path.partition("/")
    pairs = parse_qsl(query, keep_blank_values=True)
    options = dict(pairs)
    if "@" in text or options.keys() - {"endpoint", "region", "first-start"}:
        raise LocationError(
            "a bucket's URL takes only ?endpoint=URL&region=NAME&first-start=true, and no credentials: put those into "
            "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    if twice := [option for option, value in pairs if options[option] != value]:
        raise LocationError(f"the URL has two values for {twice[0]}: leave one out")
    if not _BUCKET.fullmatch(name):
        raise LocationError("the URL names no bucket: write s3://BUCKET/PREFIX, and give a host as ?endpoint=URL")
    parts = [part for part in prefix.split("/") if part]
    if {".", ".."} & set(parts):
        raise LocationError("a prefix in a bucket cannot have . or .. in it")
    if "endpoint" in options and not _ENDPOINT.fullmatch(options["endpoint"]):
        raise LocationError("the endpoint is not the URL of a server: write ?endpoint=https://HOST:PORT")
    if not _REGION.fullmatch(options.get("region", "")):
        raise LocationError("the region is not a name such as eu-west-1")
    try:
        is_first_start = spelling.truth(options.get("first-start", "false"))
    except spelling.SpellingError:
        raise LocationError("first-start is neither true nor false: write &first-start=true") from None
    endpoint = options.get("endpoint", "").rstrip("/")
    return Bucket(name, "/".join(parts), endpoint, options.get("region", ""), is_first_start)
