"""A server whose handler does nothing: python -m bench.adapters.empty_server LIBRARY PORT

No server that is built on the library can be faster.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from typing import Any, Final

from bench.harness.ports import HOST

ANSWER: Final = bytes(30)
"""As long as that to a put."""


async def _grpcio(port: int) -> object:
    import grpc

    async def put(request: bytes, context: object) -> bytes:
        return ANSWER

    methods = {"Put": grpc.unary_unary_rpc_method_handler(put)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("etcdserverpb.KV", methods)])
    server.add_insecure_port(f"{HOST}:{port}")
    await server.start()
    return server


async def _grpclib(port: int) -> object:
    from google.protobuf.empty_pb2 import Empty
    from grpclib.const import Cardinality, Handler
    from grpclib.server import Server

    class Service:
        def __mapping__(self) -> dict[str, Handler]:
            return {"/etcdserverpb.KV/Put": Handler(self.put, Cardinality.UNARY_UNARY, Empty, Empty)}

        async def put(self, stream: Any) -> None:
            await stream.recv_message()
            await stream.send_message(Empty())

    server = Server([Service()])
    await server.start(HOST, port)
    return server


async def _tuned(port: int) -> object:
    from actors.etcd.grpc.connection import Call, GrpcConnection
    from actors.gateway.pacing import Pace

    async def put(call: Call) -> None:
        await call.read(int.from_bytes(await call.read(5)))
        await call.send(ANSWER)

    pace = Pace(asyncio.get_running_loop().time)
    return await asyncio.get_running_loop().create_server(
        lambda: GrpcConnection(lambda call: call.start(put), pace), HOST, port
    )


async def _aiohttp(port: int) -> object:
    from aiohttp import web

    async def put(request: web.BaseRequest) -> web.Response:
        await request.read()
        return web.Response(body=ANSWER)

    return await asyncio.get_running_loop().create_server(web.Server(put, access_log=None), HOST, port)


LIBRARIES: Final = {"grpcio": _grpcio, "grpclib": _grpclib, "grpclib as Quorate uses it": _tuned, "aiohttp": _aiohttp}


async def _serve(library: str, port: int) -> None:
    _server = await LIBRARIES[library](port)
    print("listening", flush=True)
    await asyncio.Future()


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # the generator leaves in the middle of its calls
    asyncio.run(_serve(sys.argv[1], int(sys.argv[2])))
