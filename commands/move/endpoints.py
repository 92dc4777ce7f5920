"""A client of etcd's JSON API for one cluster.  It goes on at another server when one fails.

A request is sent again when its outcome is unknown, so it has to be one that may arrive twice.  `for_each` runs many
requests at a time.
"""

import asyncio
import ssl
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from io import BytesIO
from itertools import chain, islice
from typing import Any, Final

import aiohttp
import msgspec
from attrs import field, frozen
from msgspec import Struct

from commands.move.plan import EtcdKey
from storage.kv.messages.etcd_protocol import COMPACTED, RESOURCE_EXHAUSTED
from transport.errors import QuorateError, UnreachableError
from transport.frozen_texts import ETCD_ABOUT_USER, ETCD_BUSY, ETCD_NO_GATEWAY, ETCD_NO_METHOD, ETCD_OLD_TOKEN

EVERY_KEY: Final[dict[str, Any]] = {"key": b"\0", "range_end": b"\0"}
"""etcd's spelling of the range of all keys."""
SILENCE_S: Final = 3.0
"""How long a server may keep quiet at the first attempt. The time doubles whenever all servers have timed out."""
RETRY_S: Final = 0.05
IN_FLIGHT: Final = 32
"""How many items `for_each` works on at a time."""
PAGE_BYTES: Final = 4 << 20
"""The size that `Endpoints.keys` aims at for a page."""
PAGE_KEYS_MAX: Final = 16_384
NO_SUCH_METHOD: Final = 12
"""gRPC's code for an unimplemented method. It also stands for any answer that is not in etcd's format."""
_PERMISSION_DENIED: Final = 7
_UNAUTHENTICATED: Final = 16
_TRANSIENT: Final = {1, 2, 4, 13, 14}
"""gRPC's codes for cancelled, unknown, too late, internal and unavailable."""


@frozen
class ClusterAccess:
    """How to reach a cluster.  side: "source" or "target"."""

    side: str
    urls: Sequence[str]
    tls: ssl.SSLContext
    user: str
    password: str = field(repr=False)


class EtcdRefusedError(QuorateError):
    """A server has refused a request.  why: gRPC's code and etcd's text."""

    def __init__(self, side: str, code: int, message: str) -> None:
        needs_user = code in (_PERMISSION_DENIED, _UNAUTHENTICATED) or ETCD_ABOUT_USER in message
        super().__init__(f"the {side} refuses: {message}" + (f"; check --{side}-user" if needs_user else ""))
        self.code, self.why = code, (code, message)


class _Header(Struct, frozen=True):
    cluster_id: int = 0
    revision: int = 0


class _EtcdEvent(Struct):
    kv: EtcdKey


class _EtcdLease(Struct):
    id: int = msgspec.field(name="ID")


class EtcdResponse(Struct, rename={"ttl_s": "TTL", "granted_s": "grantedTTL"}):
    """Any answer of etcd, with just the fields that a move needs. A stream wraps its answers in `result` or `error`."""

    header: _Header = _Header()
    kvs: list[EtcdKey] = []
    more: bool = False
    count: int = 0
    events: list[_EtcdEvent] = []
    canceled: bool = False
    leases: list[_EtcdLease] = []
    ttl_s: int = 0
    granted_s: int = 0
    token: str = ""
    result: EtcdResponse | None = None
    error: EtcdResponse | str = ""
    code: int = 0
    grpc_code: int = 0
    message: str = ""


# The decoder is not strict, because etcd's JSON has its 64-bit numbers as strings.
_decode: Final = msgspec.json.Decoder(EtcdResponse, strict=False).decode


class Endpoints:
    """The servers of one cluster. timeout_s: how long a request is tried before it fails."""

    def __init__(self, session: aiohttp.ClientSession, access: ClusterAccess, timeout_s: float) -> None:
        self.cluster_id = 0
        """The id in the first answer, or 0 until a server has answered."""
        self._session = session
        self._access = access
        self._timeout_s = timeout_s
        self._url = access.urls[0]
        self._token = ""
        self._signing_in = asyncio.Lock()

    async def call(self, path: str, *, silence_s: float = SILENCE_S, **request: Any) -> EtcdResponse:
        """Send a request to /v3/PATH, and return its answer. After a passing failure, it is sent to the next server.

        silence_s: how long a server may keep quiet at the first attempt.

        Raises EtcdRefusedError for a lasting refusal, and UnreachableError if no server answers in time.
        """
        side, urls = self._access.side, self._access.urls
        deadline = time.monotonic() + self._timeout_s
        silent_attempts = 0
        untried = set(urls)  # The servers to which no connection has failed yet.
        while True:
            url, token = self._url, self._token
            wait_s = min(silence_s * 2 ** (silent_attempts // len(urls)), self._timeout_s)
            try:
                if self._access.user and not token:
                    token = await self._sign_in(url, max(wait_s, SILENCE_S))
                return await self._attempt(url, path, request, wait_s)
            except EtcdRefusedError as error:
                code, why = error.why
                if token and (code == _UNAUTHENTICATED or ETCD_OLD_TOKEN in why):
                    # The token has expired. Sign in again, unless another request has done so already.
                    self._token = "" if token == self._token else self._token
                elif code not in _TRANSIENT and ETCD_BUSY not in why:
                    raise
            except aiohttp.ClientConnectorCertificateError as error:
                why = str(error.certificate_error)
                raise QuorateError(f"the certificate of {url} is not trusted: {why}. Check --{side}-cacert") from None
            except TimeoutError:
                silent_attempts += 1
                why = "no answer"
            except (aiohttp.ClientError, OSError) as error:
                why = _reason(error)
                untried.discard(url)
            # If the cluster has never answered, and every connection has failed, the addresses are probably wrong. So
            # we do not wait for the deadline then.
            if time.monotonic() > deadline or not (untried or self.cluster_id):
                hint = "the address, the choice of http or https" + (
                    f", and --{side}-cert" if url.startswith("https") else ""
                )
                raise UnreachableError(f"cannot reach the {side} at {url}: {why}. Check {hint}")
            self._fail_over(url)
            await asyncio.sleep(RETRY_S)

    async def watch(self, after: int) -> AsyncGenerator[EtcdResponse]:
        """The changes of all keys after a revision, until the server fails or keeps quiet.  Raises EtcdRefusedError."""
        url, request = self._url, {"create_request": {**EVERY_KEY, "start_revision": after + 1}}
        with suppress(aiohttp.ClientError, OSError):
            async with self._post(url, "watch", request, SILENCE_S) as response:
                # Each line is an answer. We split the lines ourselves, because aiohttp's limit for a line is smaller
                # than one large value.
                rest = bytearray()
                async for chunk in response.content.iter_any():
                    rest += chunk
                    if b"\n" in chunk:
                        *lines, rest = rest.split(b"\n")
                        for line in filter(None, lines):
                            yield self._answer(url, response.status, line)
                if response.status != 200:  # The body is an error without a newline, which `_answer` raises.
                    self._answer(url, response.status, rest)

    async def revision(self) -> int:
        """The revision of the store, linearizably."""
        return (await self.call("kv/range", key=b"\0")).header.revision

    async def keys(self) -> tuple[dict[bytes, EtcdKey], int]:
        """All keys, and the one revision at which they were read.

        The size of a page adapts to the size of the values. If the revision is compacted meanwhile, reading starts
        again.
        """
        found: dict[bytes, EtcdKey] = {}
        start, revision, limit = b"\0", 0, 8
        while True:
            try:
                page = await self.call("kv/range", key=start, range_end=b"\0", revision=revision, limit=limit)
            except EtcdRefusedError as error:
                if error.why == COMPACTED:
                    found, start, revision = {}, b"\0", 0
                elif error.code == RESOURCE_EXHAUSTED and limit > 1:
                    limit = max(limit // 8, 1)
                else:
                    raise
                continue
            revision = revision or page.header.revision
            found.update((item.key, item) for item in page.kvs)
            if not page.more:
                return found, revision
            start = page.kvs[-1].key + b"\0"
            size = sum(len(item.key) + len(item.value) for item in page.kvs)
            limit = min(limit * PAGE_BYTES // size + 1, limit * 8, PAGE_KEYS_MAX)

    async def leases(self) -> set[int]:
        """The ids of all leases. etcd answers from one server's own copy, so the list may be a little out of date."""
        return {lease.id for lease in (await self.call("lease/leases")).leases}

    async def count_deadlines(self) -> int:
        """How many keys have a deadline. Only Quorate has such keys, so for etcd this is 0."""
        try:
            return (await self.call("quorate/deadlines")).count
        except EtcdRefusedError as error:
            if error.code != NO_SUCH_METHOD:
                raise
            return 0

    async def granted_s(self, lease: int) -> int:
        """The time to live with which a lease was granted; 0 if there is no such lease."""
        return (await self.call("lease/timetolive", ID=lease)).granted_s

    async def _sign_in(self, url: str, wait_s: float) -> str:
        """Return the token for the user. The requests that need one at the same time share a single login."""
        async with self._signing_in:
            if not self._token:
                user = {"name": self._access.user, "password": self._access.password}
                self._token = (await self._attempt(url, "auth/authenticate", user, wait_s)).token
            return self._token

    async def _attempt(self, url: str, path: str, request: object, wait_s: float) -> EtcdResponse:
        async with self._post(url, path, request, wait_s) as response:
            return self._answer(url, response.status, await response.read())

    def _post(
        self, url: str, path: str, request: object, wait_s: float
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        return self._session.post(
            f"{url}/v3/{path}",
            data=BytesIO(msgspec.json.encode(request)),
            headers={"Content-Type": "application/json", **({"Authorization": self._token} if self._token else {})},
            ssl=self._access.tls,
            allow_redirects=False,
            timeout=aiohttp.ClientTimeout(self._timeout_s, sock_connect=wait_s, sock_read=wait_s),
        )

    def _answer(self, url: str, status: int, body: bytes | bytearray) -> EtcdResponse:
        """Decode an answer. Raises EtcdRefusedError for an error in it, and ConnectionError if a retry may help."""
        side = self._access.side
        try:
            answer = _decode(body)
        except ValueError:
            answer = EtcdResponse()
        error = answer.error if isinstance(answer.error, EtcdResponse) else answer
        if code := error.code or error.grpc_code:
            raise EtcdRefusedError(side, NO_SUCH_METHOD if error.message == ETCD_NO_METHOD else code, error.message)
        answer = answer.result or answer
        # Every real answer has the cluster's id. So this one is cut off, or comes from a proxy or another kind of
        # server.
        if not answer.header.cluster_id:
            if status >= 500 or (status == 200 and self.cluster_id):
                raise ConnectionError(f"HTTP {status} without an answer")
            text = body[:120].decode(errors="replace").strip().partition("\n")[0]
            why = (
                f"{url} answered with HTTP {status} ({text}). Give a client URL of etcd 3.4 or later, or the --etcd "
                "address of Quorate"
            )
            if text == ETCD_NO_GATEWAY:
                why = (
                    f"{url} does not serve etcd's JSON gateway (HTTP 404). If it is a client URL of etcd 3.4 or later, "
                    "restart that etcd with `enable-grpc-gateway: true` in its --config-file, or --enable-grpc-gateway"
                )
            raise EtcdRefusedError(side, NO_SUCH_METHOD, why)
        self.cluster_id = self.cluster_id or answer.header.cluster_id
        if answer.header.cluster_id != self.cluster_id:
            raise QuorateError(
                f"{url} belongs to a different cluster than the other URLs of the {side}. Check the addresses"
            )
        return answer

    def _fail_over(self, url: str) -> None:
        """Turn to the next server, unless another request has done so."""
        if url == self._url:
            urls = self._access.urls
            self._url = urls[(urls.index(url) + 1) % len(urls)]


def _reason(error: Exception) -> str:
    """Why a connection failed, without aiohttp's dump of its objects."""
    if isinstance(error, aiohttp.ClientResponseError):
        return "its answer is not HTTP (for Quorate, use the address of --etcd)"
    return str(error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error)


async def for_each[T](items: Iterable[T], do: Callable[[T], Awaitable[object]]) -> None:
    """Await `do` for each item, for up to IN_FLIGHT items at a time. Errors come in an ExceptionGroup."""
    waiting = iter(items)

    async def work(first: T) -> None:
        for item in chain([first], waiting):
            await do(item)

    async with asyncio.TaskGroup() as tasks:
        for first in islice(waiting, IN_FLIGHT):
            tasks.create_task(work(first))
