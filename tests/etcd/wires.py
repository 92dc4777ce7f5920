"""JSON and gRPC behind one interface: requests and answers are dictionaries, spelled as in etcd's JSON."""

from __future__ import annotations

import json
from collections.abc import Generator
from contextlib import closing
from http.client import HTTPConnection

import grpc
from google.protobuf.json_format import MessageToDict, Parse

from actors.web.etcd.grpc.schema import messages_of
from actors.web.etcd.methods import METHODS
from tests.etcd.servers import Message, encode, post
from tests.support.server import ASK_TIMEOUT_S

ROUTES = {method.path: method.route for method in METHODS}


class Json:
    """One server's JSON gateway."""

    def __init__(self, address: str) -> None:
        self._address = address

    def ask(self, path: str, request: Message) -> Message:
        """The answer or the error, with the HTTP status."""
        status, answer = post(self._address, path, request)
        return answer | {"status": status}

    def watch(self, request: Message) -> Generator[Message]:
        """The answers to a watch."""
        with closing(HTTPConnection(self._address, timeout=ASK_TIMEOUT_S)) as connection:
            connection.request("POST", "/v3/watch", encode({"create_request": request}))
            with connection.getresponse() as lines:
                for line in lines:
                    yield json.loads(line)["result"]

    def close(self) -> None:
        """No connection outlasts its request."""


class Grpc:
    """One server's gRPC, through grpcio. A mistake in Quorate's proto files makes etcd answer differently."""

    def __init__(self, address: str) -> None:
        self._channel = grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)])

    def ask(self, path: str, request: Message) -> Message:
        """The answer or the error."""
        try:
            (answer,) = self._call(path, request)
        except grpc.RpcError as error:
            return {"code": error.code().name, "message": error.details()}
        return answer

    def watch(self, request: Message) -> Generator[Message]:
        """The answers to a watch."""
        return self._call("watch", {"create_request": request})

    def close(self) -> None:
        """End the connection."""
        self._channel.close()

    def _call(self, path: str, request: Message) -> Generator[Message]:
        # On the wire, a call with one request and one answer is a stream like any other.
        asked, answered = messages_of(ROUTES[path])
        method = self._channel.stream_stream(ROUTES[path], asked.SerializeToString, answered.FromString)
        answers = method(iter([Parse(encode(request), asked())]), timeout=ASK_TIMEOUT_S)
        try:
            for answer in answers:
                yield MessageToDict(answer, preserving_proto_field_name=True)
        finally:
            answers.cancel()
