"""The bucket of the Dockerfile's URL, on a real S3 server."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlsplit
from urllib.request import ProxyHandler, Request, build_opener

from obstore.store import S3Store

from storage.backup.encryption import HEAD_BYTES, decrypt, fingerprint_in, load_backup_key
from storage.backup.file_format import BackupReader
from storage.backup.segments import segments_in
from tests.replicas.ledger import SEATS, ids_of
from tests.support.seaweed import ACCESS_KEY, SECRET_KEY

KEY_TEXT = "QUORATE_BACKUP_KEY_TEXT"
_ID = re.compile(rb"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class Bucket:
    """It is made empty.  The trial reads it by obstore alone, so that the check does not rest on Quorate's listing."""

    def __init__(self, seaweed, fleet):
        self.server, self._fleet = seaweed, fleet
        with patch.dict(os.environ, {KEY_TEXT: fleet.variables[KEY_TEXT]}):
            self._key = load_backup_key(Path(f"env:{KEY_TEXT}"))
        name = urlsplit(self._url).netloc
        build_opener(ProxyHandler({})).open(Request(f"{seaweed.filer}/buckets/{name}/", method="POST")).close()
        self._store = S3Store(
            name,
            endpoint=seaweed.endpoint,
            region=seaweed.environment["AWS_REGION"],
            access_key_id=ACCESS_KEY,
            secret_access_key=SECRET_KEY,
            client_options={"allow_http": True},
        )

    @property
    def _url(self):
        return self._fleet.variables["QUORATE_BACKUP_TO"]

    def in_bases(self, *, encrypted=True):
        """The ids of the bookings in any base."""
        readers = (BackupReader(BytesIO(data), name) for name, data in self._files("", ".backup", encrypted))
        rows = (value for one in readers for pairs in one.pairs() for key, value in pairs if key.startswith(SEATS))
        return set(ids_of(rows).values())

    def in_log(self):
        """The ids of the bookings that were shipped.  A segment behind a gap counts only with a base."""
        bases = [name.split("-") for name, _ in self._files("", ".backup", True)]
        last_base = {cluster: int(number) for _, number, _, cluster, *_ in sorted(bases)}
        segments = (one for name, data in self._files("/log", "", True) for one in segments_in(name, data))
        usable = (one for one in segments if one.awaits_base <= last_base.get(one.cluster_id[:8], 0))
        changes = (change_set.changes for one in usable for change_set in one.change_sets)
        rows = (row for one in changes for key, row in one.items() if key.startswith(SEATS.encode()))
        return {_ID.search(row)[0].decode() for row in rows}

    def check(self):
        """`quorate check` finds the target sound."""
        done = self._fleet.command("check", self._url)
        assert done.returncode == 0, done.stdout

    def _files(self, folder, suffix, encrypted):
        for one in self._store.list_with_delimiter(urlsplit(self._url).path.strip("/") + folder)["objects"]:
            if (name := Path(one["path"]).name).endswith(suffix):
                with suppress(FileNotFoundError):  # It was pruned meanwhile.
                    stored = BytesIO(self._store.get(one["path"]).bytes())
                    if bool(fingerprint_in(head := stored.read(HEAD_BYTES))) == encrypted:
                        yield name, b"".join(decrypt(self._key, head, stored)) if encrypted else stored.getvalue()
