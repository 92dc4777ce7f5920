"""The example's desk behind Python's own HTTP server.  It starts in a fraction of the time of gunicorn and FastAPI."""

import json
import signal
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from examples.bookings.desk import Desk
from quorate import ClientError, hosted


class Routes(BaseHTTPRequestHandler):
    """The example's page, probe and booking."""

    def do_GET(self):
        self._answer(200 if self.path == "/" or server.is_ready() else 503)

    def do_PUT(self):
        _, _, show, _, seat = self.path.split("/")
        email = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["email"]
        try:
            self._answer(200, id=str(desk.book(int(show), seat, email).id))
        except ClientError as error:
            self._answer(503, detail=repr(error))
        except OSError:
            pass  # The guest has gone.
        except Exception as error:
            self._answer(500, detail=repr(error))

    def _answer(self, status, **fields):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body := json.dumps(fields).encode())))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with (server := hosted()) as client:
        desk = Desk.on(client)
        ThreadingHTTPServer(("", 8000), Routes).serve_forever()
