"""The bucket of the Dockerfile's URL, on a real S3 server."""

from __future__ import annotations

from urllib.parse import urlsplit
from urllib.request import ProxyHandler, Request, build_opener

from obstore.store import S3Store

from tests.support.seaweed import ACCESS_KEY, SECRET_KEY


class Bucket:
    """It is made empty.  The trial reads it by obstore alone, so that the check does not rest on Quorate's listing."""

    def __init__(self, seaweed, url):
        place = urlsplit(url)
        build_opener(ProxyHandler({})).open(Request(f"{seaweed.filer}/buckets/{place.netloc}/", method="POST")).close()
        self._store = S3Store(
            place.netloc,
            prefix=place.path.strip("/"),
            endpoint=seaweed.endpoint,
            region=seaweed.environment["AWS_REGION"],
            access_key_id=ACCESS_KEY,
            secret_access_key=SECRET_KEY,
            client_options={"allow_http": True},
        )

    def backups(self):
        """The content of each backup, by its name."""
        names = [one["path"] for one in self._store.list().collect() if one["path"].endswith(".backup")]
        return {name: bytes(self._store.get(name).bytes()) for name in names}
