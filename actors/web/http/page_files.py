"""Serves the files of the status page (page/) under `/` and `/page/`.

The page shows names, tags, keys and values that others have chosen. It inserts them as text. Should it ever fail to,
the headers here forbid inline scripts, other origins and iframes.
"""

import re
from collections.abc import Mapping
from hashlib import sha256
from html import escape
from pathlib import Path
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler

FOLDER: Final = Path(__file__).parent / "page"

TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}

HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; object-src 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    # Browsers ask each time, so that page and server are of the same release.  Unchanged files are not sent again.
    "Cache-Control": "no-cache",
}


def add_page(app: web.Application) -> None:
    """Add a route for each file.  All are read now: they are small, and no request's path reaches the disk."""
    for path in sorted(FOLDER.iterdir()):
        if path.suffix in TYPES:
            url = "/" if path.name == "index.html" else f"/page/{path.name}"
            app.router.add_get(url, _serving(path.read_bytes(), TYPES[path.suffix]))


def closed_page(status: int, why: str, headers: Mapping[str, str]) -> web.Response:
    """What a browser gets in place of the page, if the server would refuse all of the page's requests.

    why: the message of the refusal, in which backquotes mark code.
    """
    sentence = re.sub("`(.*?)`", r"<code>\1</code>", escape(why[:1].upper() + why[1:]))
    text = f'<!doctype html><html lang="en"><title>Quorate</title><h1>This port is closed</h1><p>{sentence}.</p></html>'
    return web.Response(status=status, text=text, content_type="text/html", headers={**HEADERS, **headers})


def _serving(body: bytes, content_type: str) -> Handler:
    """A handler for one file.  The ETag is the file's checksum, so a browser that has the file gets a 304."""
    etag = sha256(body).hexdigest()[:32]

    async def answer(request: web.Request) -> web.StreamResponse:
        if any(tag.value == etag for tag in request.if_none_match or ()):
            response = web.Response(status=304, headers=HEADERS)
        else:
            response = web.Response(body=body, headers=HEADERS, content_type=content_type, charset="utf-8")
        response.etag = etag
        return response

    return answer
