"""The bucket of the Dockerfile's URL, on a real S3 server."""

from __future__ import annotations

import os
from io import BytesIO
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlsplit
from urllib.request import ProxyHandler, Request, build_opener

from obstore.store import S3Store

from storage.backup.encryption import HEAD_BYTES, decrypt, load_backup_key
from tests.replicas.recipe import SECRETS
from tests.support.seaweed import ACCESS_KEY, SECRET_KEY


class Bucket:
    """It is made empty.  The trial reads it by obstore alone, so that the check does not rest on Quorate's listing."""

    def __init__(self, seaweed, url):
        with patch.dict(os.environ, SECRETS):
            self.key = load_backup_key(Path("env:QUORATE_BACKUP_KEY_TEXT"))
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
        return {name: self._decrypted(name) for name in names}

    def _decrypted(self, name):
        stored = BytesIO(self._store.get(name).bytes())
        return b"".join(decrypt(self.key, stored.read(HEAD_BYTES), stored))
