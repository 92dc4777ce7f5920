"""A bucket in memory behind a local port, with the habits of a hosted service.  It checks no signature."""

from __future__ import annotations

import json
import re
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from email.message import Message
from hashlib import md5, sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from threading import Lock, Thread
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

SERVICES = {
    "amazon": set(),
    "object-lock": {"needs checksums"},
    "ceph": {"bare etags"},
    "r2": {"quoted etags", "limits writes", "equal parts"},
    "google": {"generations", "ignores conditions", "limits writes", "single deletes"},
    "google-s3": {"ignores conditions", "limits writes", "single deletes"},
    "backblaze": {"rejects conditions"},
}

Answer = tuple[int, bytes, dict[str, str]]


class _Object(NamedTuple):
    data: bytes
    etag: str
    generation: str
    written_at: float

    @property
    def headers(self) -> dict[str, str]:
        return {"ETag": self.etag, "x-goog-generation": self.generation}


class ImitatedBucket(ThreadingHTTPServer):
    """One bucket.  requests: the headers of each.  refusal: an answer to give to all."""

    def __init__(self, service: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.habits, self.lock = set(SERVICES[service]), Lock()
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        self.url = f"{'gs' if 'generations' in self.habits else 's3'}://bucket/app?endpoint={self.endpoint}"
        self.requests: list[Message] = []
        self.refusal: Answer | None = None
        self.write_gap_s = 1.0
        self.objects: dict[str, _Object] = {}
        self._parts: dict[str, dict[int, bytes]] = {}
        self._generations = count(1 << 50)

    @property
    def environment(self) -> dict[str, str]:
        """All that a client needs, so that it looks nowhere else."""
        account = {"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": True}
        return {
            "QUORATE_BUCKET_ACCESS_KEY_ID": "own-id",
            "QUORATE_BUCKET_SECRET_ACCESS_KEY": "own-secret",
            "QUORATE_BUCKET_SERVICE_ACCOUNT": json.dumps(account),
            "AWS_METADATA_ENDPOINT": self.endpoint,
            **dict.fromkeys(("GCE_METADATA_HOST", "GCE_METADATA_IP"), self.endpoint.removeprefix("http://")),
            "NO_PROXY": "*",
        }

    def answer(self, method: str, key: str, query: dict[str, str], headers: Message, data: bytes) -> Answer:
        """Carry out one request."""
        if method == "PUT":
            checksum = b64encode(sha256(data).digest()).decode() if "needs checksums" in self.habits else None
            if headers["x-amz-checksum-sha256"] != checksum:
                return error(400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- HTTP header is required")
        if query.keys() & {"uploads", "uploadId"}:
            return self._multipart(method, key, query, data)
        if method == "PUT":
            return self._check_put(self.objects.get(key), headers) or (200, b"", self._store(key, data).headers)
        if method == "POST":
            return self._delete(re.findall("<Key>(.*?)</Key>", data.decode()))
        return self._object(method, key, headers) if key else self._list(query)

    def _check_put(self, old: _Object | None, headers: Message) -> Answer | None:
        habits, same, absent = self.habits, headers["If-Match"], headers["If-None-Match"]
        generation = headers["x-goog-if-generation-match"]
        if "limits writes" in habits and old and time.monotonic() - old.written_at < self.write_gap_s:
            return error(429, "SlowDown")
        if "rejects conditions" in habits and (same or absent):
            return error(501, "NotImplemented")
        if ("quoted etags" in habits and same and '"' not in same) or (generation and not generation.isdigit()):
            return error(400, "InvalidArgument")
        if "ignores conditions" in habits:
            holds = generation in (None, old.generation if old else "0")
        elif same and not old:
            return error(404, "NoSuchKey")
        elif same and old:
            holds = (same if "bare etags" in habits else same.strip('"')) == old.etag.strip('"')
        else:
            holds = not (absent and old)
        return None if holds else error(412, "PreconditionFailed")

    def _store(self, key: str, data: bytes) -> _Object:
        self.objects[key] = _Object(data, f'"{md5(data).hexdigest()}"', str(next(self._generations)), time.monotonic())
        return self.objects[key]

    def _multipart(self, method: str, key: str, query: dict[str, str], data: bytes) -> Answer:
        upload = query.get("uploadId") or str(next(self._generations))
        parts = self._parts.setdefault(upload, {})
        if method == "PUT":
            parts[int(query["partNumber"])] = data
        if method != "POST" or "uploads" in query:
            return 200, _xml("Result", UploadId=upload), {"ETag": '"part"'}
        ordered = [parts[number] for number in sorted(parts)]
        if "equal parts" in self.habits and len({*map(len, ordered[:-1])}) > 1:
            return error(400, "InvalidPart")
        stored = self._store(key, b"".join(ordered))
        return 200, _xml("Result", ETag=stored.etag), stored.headers

    def _delete(self, keys: list[str]) -> Answer:
        if "single deletes" in self.habits:
            return error(400, "NotImplemented")
        for key in keys:
            self.objects.pop(key, None)
        return 200, _xml("DeleteResult", *(_xml("Deleted", Key=key) for key in keys)), {}

    def _object(self, method: str, key: str, headers: Message) -> Answer:
        if not (found := self.objects.get(key)):
            return error(404, "NoSuchKey")
        if method == "DELETE":
            del self.objects[key]
            return 204, b"", {}
        if not headers["Range"]:
            return 200, found.data, found.headers
        first, last = map(int, re.findall(r"\d+", headers["Range"]))
        span = {"Content-Range": f"bytes {first}-{last}/{len(found.data)}"}
        return 206, found.data[first : last + 1], found.headers | span

    def _list(self, query: dict[str, str]) -> Answer:
        prefix, now = query.get("prefix", ""), time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        found = [
            _xml("Contents", Key=key, Size=len(one.data), LastModified=now)
            for key, one in sorted(self.objects.items())
            if key.startswith(prefix) and key > query.get("start-after", "")
            if "delimiter" not in query or "/" not in key.removeprefix(prefix)
        ]
        return 200, _xml("ListBucketResult", *found), {}


class _Handler(BaseHTTPRequestHandler):
    server: ImitatedBucket

    def _serve(self) -> None:
        url, bucket = urlsplit(self.path), self.server
        key, query = unquote(url.path)[1:].partition("/")[2], dict(parse_qsl(url.query, keep_blank_values=True))
        data = self.rfile.read(int(self.headers["Content-Length"] or 0))
        with bucket.lock:
            bucket.requests.append(self.headers)
            status, body, headers = bucket.refusal or bucket.answer(self.command, key, query, self.headers, data)
        self.send_response_only(status)
        for name, value in {
            **headers,
            "Content-Length": str(len(body)),
            "Last-Modified": self.date_time_string(),
        }.items():
            self.send_header(name, value)
        with suppress(ConnectionError):
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _serve  # noqa: N815


def error(status: int, code: str, message: str = "") -> Answer:
    """A refusal in the form of S3."""
    return status, _xml("Error", Code=code, Message=message), {}


def _xml(tag: str, *children: bytes, **fields: object) -> bytes:
    inner = "".join(f"<{name}>{value}</{name}>" for name, value in fields.items())
    return f"<{tag}>{inner}{b''.join(children).decode()}</{tag}>".encode()


@contextmanager
def imitated(service: str) -> Iterator[ImitatedBucket]:
    """An empty bucket of one of the SERVICES."""
    with ImitatedBucket(service) as bucket:
        Thread(target=bucket.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield bucket
        finally:
            bucket.shutdown()
