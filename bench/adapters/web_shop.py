"""Either shop behind one web application, in Flask or in FastAPI, and the connections of its visitors."""

from __future__ import annotations

import asyncio
import atexit
import os
import re
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from random import choice
from typing import Any, Final, NamedTuple

import msgspec

from bench.harness.sample import SampleError
from bench.workloads.shop import AsyncCaller, Caller, Calls, Door, Item
from tests.ports import HOST
from tests.support.process import Process, stop_all, wait_for

WORKERS: Final = 2
THREADS: Final = 4
_CONNECTIONS: Final = 8
"""How many connections to PostgreSQL a worker of FastAPI has, so that no request waits for one."""
_REQUESTS_PER_CONNECTION: Final = 50
"""A connection stays with one worker. New ones even out the workers' shares."""
_SHOP_FILE: Final = "shop.json"
_LENGTH: Final = re.compile(rb"(?i)content-length: (\d+)")
_COOKIE: Final = re.compile(rb"(?i)set-cookie: ([^=]+)=([^;]*)")
_ANSWER: Final = msgspec.json.Decoder(Item | list[Item])


def _door_in(folder: str, door_class: str) -> Any:
    return msgspec.json.decode(Path(folder, _SHOP_FILE).read_bytes(), type=resolve_name(door_class))


def _say_ready(folder: str) -> None:
    Path(folder, f"{os.getpid()}.ready").touch()


def flask_application(folder: str, door_class: str, reads_locally: bool = False) -> Any:
    """What each worker of gunicorn runs. The folder has the door to its shop."""
    from flask import Flask  # Other rows do without it.

    stack = ExitStack()
    atexit.register(stack.close)
    door = _door_in(folder, door_class)
    call = read = door.connect_threads(stack)
    app: Any = Flask(__name__)
    if reads_locally and hasattr(door, "own_dsn"):
        read = door._replace(dsn=door.own_dsn).connect_threads(stack)
    elif reads_locally:
        from quorate.web import WSGIBookmarks  # bench/before.py runs this file with earlier releases too.

        app.wsgi_app = WSGIBookmarks(app.wsgi_app)
    app.add_url_rule("/article/<int:key>", "article", lambda key: vars(read("article", key)))
    app.add_url_rule("/shelf/<int:key>", "shelf", lambda key: [*map(vars, read("shelf", key))])
    app.add_url_rule("/buy/<name>/<int:key>", "buy", lambda name, key: vars(call("buy", name, key)), methods=["POST"])

    @app.get("/front/<int:start>/<keys>")  # type: ignore[untyped-decorator]
    def front(start: int, keys: str) -> list[Any]:
        return [*map(vars, [*(read("article", int(key)) for key in keys.split(",")), *read("shelf", start)])]

    _say_ready(folder)
    return app


def fastapi_application(folder: str, door_class: str, reads_locally: bool = False) -> Any:
    """The page of ten queries and the purchase, for asyncio."""
    fastapi: Any = import_module("fastapi")  # Other rows do without it.
    door, respond = _door_in(folder, door_class), fastapi.responses.JSONResponse
    writers, readers = asyncio.LifoQueue[AsyncCaller](), asyncio.LifoQueue[AsyncCaller]()

    @asynccontextmanager
    async def lifespan(_: object) -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            load = Calls("", "", tasks=_CONNECTIONS)
            callers = own = await door.connect_tasks(stack, load)
            if reads_locally and hasattr(door, "own_dsn"):
                own = await door._replace(dsn=door.own_dsn).connect_tasks(stack, load)
            for caller, reader in zip(callers, own, strict=True):
                writers.put_nowait(caller)
                readers.put_nowait(reader)
            _say_ready(folder)
            yield

    async def front(start: int, keys: str) -> Any:
        read = await readers.get()
        try:
            items = [await read("article", int(key)) for key in keys.split(",")]
            return respond([*map(vars, items + await read("shelf", start))])
        finally:
            readers.put_nowait(read)

    async def buy(name: str, key: int) -> Any:
        call = await writers.get()
        try:
            return respond(vars(await call("buy", name, key)))
        finally:
            writers.put_nowait(call)

    app = fastapi.FastAPI(lifespan=lifespan)
    if reads_locally and not hasattr(door, "own_dsn"):
        from quorate.web import ASGIBookmarks

        app.add_middleware(ASGIBookmarks)
    app.get("/front/{start}/{keys}")(front)
    app.post("/buy/{name}/{key}")(buy)
    return app


def serve(stack: ExitStack, folder: Path, door: Door, port: int, load: Calls) -> None:
    """Run the application on one host until the stack ends. Returns when all workers are ready."""
    (folder / _SHOP_FILE).write_bytes(msgspec.json.encode(door, enc_hook=os.fspath))
    arguments = str(folder), f"{type(door).__module__}:{type(door).__name__}", load.reads_locally
    kind = f"--threads={THREADS}" if load.framework == "Flask" else "--worker-class=uvicorn_worker.UvicornWorker"
    application = f"{__name__}:{load.framework.lower()}_application{arguments!r}"
    command = [
        *(sys.executable, "-m", "gunicorn", f"--bind={HOST}:{port}", f"--workers={WORKERS}", kind),
        *("--graceful-timeout=2", "--keep-alive=30", "--no-control-socket", application),
    ]
    gunicorn = Process(folder, "gunicorn", *command)
    stack.callback(stop_all, [gunicorn])
    gunicorn.start()
    wait_for([gunicorn], "the workers are ready", lambda: len([*folder.glob("*.ready")]) >= WORKERS)


class Visitors(NamedTuple):
    """The way to the application. Each request goes to any of the ports, as through a load balancer.

    Visitors that stayed with one host would measure mostly the fastest host.
    """

    ports: list[int]

    def connect(self, stack: ExitStack) -> Caller:
        """Raises TypeError."""
        raise TypeError("visitors are tasks: give the load some")

    async def connect_tasks(self, stack: AsyncExitStack, load: Calls) -> list[AsyncCaller]:
        """A connection to each host for each visitor."""
        return [self.visitor(stack) for _ in range(load.tasks)]

    def visitor(self, stack: AsyncExitStack) -> AsyncCaller:
        """The requests of one visitor."""
        cookies: dict[bytes, bytes] = {}
        connections = [_Connection(port, cookies) for port in self.ports]
        for connection in connections:
            stack.callback(connection.close)
        return lambda *call: choice(connections).ask(*call)


class _Connection:
    """Just enough of HTTP. A full client would take the processors from what is measured."""

    def __init__(self, port: int, cookies: dict[bytes, bytes]) -> None:
        self._port, self._cookies, self._requests = port, cookies, 0

    async def ask(self, method: str, *arguments: object) -> object:
        if self._requests % _REQUESTS_PER_CONNECTION == 0:
            self.close()
            self._reader, self._writer = await asyncio.open_connection(HOST, self._port)
        self._requests += 1
        line = f"{'POST' if method == 'buy' else 'GET'} /{method}/{'/'.join(map(str, arguments))}"
        cookies = b"cookie: %s\r\n" % b"; ".join(map(b"=".join, self._cookies.items())) if self._cookies else b""
        self._writer.write(b"%s HTTP/1.1\r\nhost: shop\r\n%scontent-length: 0\r\n\r\n" % (line.encode(), cookies))
        head = await self._reader.readuntil(b"\r\n\r\n")
        if not head.startswith(b"HTTP/1.1 200") or not (length := _LENGTH.search(head)):
            raise SampleError(f"{line} was answered with {head!r}")
        for name, value in _COOKIE.findall(head):
            self._cookies[name] = value
            if not value:
                del self._cookies[name]
        return _ANSWER.decode(await self._reader.readexactly(int(length[1])))

    def close(self) -> None:
        if self._requests:
            self._writer.close()
