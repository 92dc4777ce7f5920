"""A replica that makes its object in each request. `python -m tests.support.probed_shop FIELD PORT` serves HTTP.

FIELD names the field of a row that holds the balance. Each request to /deposit adds a cent, and answers the sum.
"""

import signal
import sys
from dataclasses import make_dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

from quorate import Replicated, Table, command, hosted

FIELD, PORT = sys.argv[1:]
Account = make_dataclass("Account", [(FIELD, int, 0)])
server = hosted(timeout_s=60)


class Bank(Replicated, name="bank"):
    accounts: Table[str, Account]

    @command
    def deposit(self) -> int:
        account = self.accounts.setdefault("ann", Account())
        setattr(account, FIELD, getattr(account, FIELD) + 1)
        return getattr(account, FIELD)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        answer = server.is_ready() if self.path == "/ready" else Bank.on(client).deposit()
        self.send_response(200 if answer else 503)
        self.end_headers()
        self.wfile.write(str(answer).encode())

    def log_message(self, *_):
        pass


with server as client, ThreadingHTTPServer(("127.0.0.1", int(PORT)), Handler) as http:
    signal.signal(signal.SIGTERM, lambda *_: Thread(target=http.shutdown).start())
    http.serve_forever()
