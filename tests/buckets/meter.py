"""A way to an S3 server on this machine that delays each request, and counts it."""

import re
import socket
import time
from contextlib import contextmanager, suppress
from socketserver import StreamRequestHandler, ThreadingTCPServer
from threading import Event, Thread
from typing import NamedTuple
from urllib.parse import urlsplit

PIECE_BYTES = 1 << 20


class Request(NamedTuple):
    """at: by `time.monotonic`.  size: of its body."""

    at: float
    is_segment: bool
    size: int


class Meter(ThreadingTCPServer):
    """While `drops_segments` is set, the put of a segment goes no further, and sets `dropped`."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, endpoint, delay_s):
        super().__init__(("127.0.0.1", 0), _Connection)
        self.endpoint = f"http://127.0.0.1:{self.server_address[1]}"
        self.behind, self.delay_s = urlsplit(endpoint), delay_s
        self.requests = []
        self.drops_segments, self.dropped = False, Event()

    def during(self, seconds):
        """The requests of the next seconds."""
        first = len(self.requests)
        time.sleep(seconds)
        return self.requests[first:]


class _Connection(StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        behind = self.server.behind
        with suppress(OSError), socket.create_connection((behind.hostname, behind.port)) as there:
            there.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            Thread(target=self._pass_answers, args=(there,), daemon=True).start()
            try:
                while self._pass_request(there):
                    pass
            finally:
                there.shutdown(socket.SHUT_RDWR)

    def _pass_request(self, there):
        meter, head = self.server, b""
        while not head.endswith(b"\r\n\r\n"):
            if not (line := self.rfile.readline()):
                return False
            head += line
        length = re.search(rb"(?im)^content-length: *(\d+)", head)
        left = int(length[1]) if length else 0
        request = Request(time.monotonic(), bool(re.match(rb"PUT \S+/log/\d+ ", head)), left)
        meter.requests.append(request)
        time.sleep(meter.delay_s)
        if request.is_segment and meter.drops_segments:
            meter.dropped.set()
            return False
        there.sendall(head)
        while piece := self.rfile.read(min(left, PIECE_BYTES)):
            there.sendall(piece)
            left -= len(piece)
        return not left

    def _pass_answers(self, there):
        with suppress(OSError):
            while piece := there.recv(PIECE_BYTES):
                self.connection.sendall(piece)
            self.connection.shutdown(socket.SHUT_RDWR)


@contextmanager
def metered(endpoint, delay_s):
    """A meter that runs."""
    with Meter(endpoint, delay_s) as meter:
        Thread(target=meter.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield meter
        finally:
            meter.shutdown()
