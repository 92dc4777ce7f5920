"""The Flask application of web_shop.py on the table of counted_client.py, so that it runs with any release's code.

Its arguments are a server's address, a key file, the address to serve, the numbers of workers and of their threads, and
a folder. Each worker of gunicorn creates the file PID.ready there.
"""

from __future__ import annotations

import os
import runpy
import sys
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from flask import Flask

from quorate import SyncClient

_CLIENT: Final = runpy.run_path(str(Path(__file__).with_name("counted_client.py")))
"""An import would find the file of the checkout that is measured."""


def application(address: str, key_file: str, folder: str) -> Flask:
    """What each worker runs."""
    site = _CLIENT["Site"].on(SyncClient(address, key=key_file, timeout_s=_CLIENT["TIMEOUT_S"]), "staying")
    app = Flask(__name__)
    app.add_url_rule("/article/<int:key>", "article", lambda key: _item(site.user(key)))
    app.add_url_rule("/shelf/<int:key>", "shelf", lambda key: [*map(_item, site.shelf(key))])
    app.add_url_rule("/buy/<name>/<int:key>", "buy", lambda name, key: _item(site.buy(name, key)), methods=["POST"])
    Path(folder, f"{os.getpid()}.ready").touch()
    return app


def _item(user: Any) -> dict[str, object]:
    return {"name": user.token, "price": user.team, "stock": user.credit}


if __name__ == "__main__":
    _, server, key, bind, workers, threads, ready_folder = sys.argv
    sys.argv[1:] = f"--bind={bind}", f"--workers={workers}", f"--threads={threads}", "--timeout=0", "--keep-alive=600"
    sys.argv += "--no-control-socket", "--log-level=error", f"__main__:application{(server, key, ready_folder)!r}"
    import_module("gunicorn.app.wsgiapp").run()
