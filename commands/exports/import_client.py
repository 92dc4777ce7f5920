"""The requests that an import sends to the cluster. If a server fails, they go on at another one."""

import time
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final

from tenacity import retry, retry_if_exception_type, wait_fixed

from actors.edge.gateway.admission.permissions import missing_right
from quorate.errors import Compacted
from quorate.replicated.calls.links import decoded
from storage.kv.messages.commit_protocol import (
    RANGES_MAX,
    CommitConflict,
    Fetch,
    Fetched,
    Range,
    Rows,
    TimedCommit,
)
from storage.kv.messages.etcd_protocol import DeadlinesRequest, DeadlinesResponse
from storage.kv.messages.keys import all_key_bytes
from storage.kv.messages.protocol import LIST_LIMIT_MAX, Changed, encode, etcd_result
from transport.keys import KeyGrant, Role
from transport.protocol import ForStore
from transport.system.clock import boot_time

if TYPE_CHECKING:
    from quorate.sync_client import SyncClient

POLL_S: Final = 0.05


def range_of(folder: str) -> Range:
    """The range of the keys with a prefix that ends in a slash. It ends at "0", which is the character after "/"."""
    return folder, folder[:-1] + "0"


class ImportClient:
    """Reads and commits for an import. grant: the rights of a limited key file, or None.

    Each read sees the present state, so several reads may see different revisions. That is safe, because a commit names
    a revision from before those reads, and fails if what was read has changed since.
    """

    def __init__(self, client: SyncClient, grant: KeyGrant | None) -> None:
        self._client, self._grant = client, grant
        self.is_limited = grant is not None
        self.revision = 0
        """The revision of this import's latest successful commit."""
        self._wall_ms, self._told_at = round(time.time() * 1000), boot_time()
        """A time of day, and the monotonic time at which it held. It is this machine's until `ask_time` is called."""

    def why_not(self, role: Role, key: str) -> str:
        """Why the key file may not act in this role on a key or a prefix; "" if it may."""
        return missing_right(self._grant.role, self._grant.prefixes, role, [key]) if self._grant else ""

    def ask_time(self) -> None:
        """Set `now_ms` by the cluster's clock, because this machine's may be wrong.

        The store knows the time only as of its last entry, so we first send an empty commit. That entry is dated
        between the commit's start and its answer, and we assume the start. So `now_ms` may be ahead by the time that
        the commit took, but is not behind. That is the better error, because the import turns each deadline into the
        time that is left, which the store counts from the arrival of a later commit.
        """
        self._told_at = boot_time()
        self.commit(TimedCommit())
        self._wall_ms = self.deadlines([]).wall_ms

    def now_ms(self) -> int:
        """The time of day in milliseconds since 1970, by the cluster's clock if `ask_time` has been called."""
        return self._wall_ms + round((boot_time() - self._told_at) * 1000)

    def deadlines(self, keys: list[str]) -> DeadlinesResponse:
        """The deadlines of keys. The answer also has the store's revision and time, even if you give no keys."""
        found: DeadlinesResponse = etcd_result(self._read(DeadlinesRequest(all_key_bytes(keys))))
        return found

    def values(self, keys: list[str]) -> list[bytes | None]:
        """The value of each key, or None for a missing key."""
        values: list[bytes | None] = []
        # An answer has a limited size, so it may cover only the first keys.
        while len(values) < len(keys):
            values += [value for value, _ in self._fetch(Fetch(keys[len(values) :], [], [])).rows]
        return values

    def pages(self, ranges: list[Range], limit: int) -> list[Rows]:
        """For each range, up to `limit` of its first rows, and whether it has more.

        A range may also be one of an index. That raises IndexUnready if the index is not built.
        """
        pages: list[Rows] = []
        while left := ranges[len(pages) : len(pages) + RANGES_MAX]:
            # `False` asks for ascending order. The answer may have pages for only the first ranges.
            fetched = self._fetch(Fetch([], [(*span, False, limit) for span in left], [])).pages
            _, last_has_more = fetched[-1]
            # The size of the answer may have cut the last page short, so we ask for that one again.
            pages += fetched[:-1] if len(fetched) > 1 and last_has_more else fetched
        return pages

    def scan(self, folders: Iterable[str]) -> Iterator[tuple[str, bytes]]:
        """All rows of some prefixes that end in a slash."""
        ranges = [*map(range_of, folders)]
        while ranges:
            pages = [*zip(ranges, self.pages(ranges, LIST_LIMIT_MAX), strict=True)]
            yield from (row for _, (rows, _) in pages for row in rows)
            ranges = [(rows[-1][0] + "\0", end) for (_, end), (rows, has_more) in pages if has_more]

    def commit(self, commit: TimedCommit) -> CommitConflict | None:
        """Send a commit. Returns the conflict if it has lost, and None if it was applied."""
        result = self._client.propose(ForStore(encode(commit)))
        answer = decoded(result, Changed | CommitConflict)
        if isinstance(answer, CommitConflict):
            return answer
        self.revision = answer.revision
        return None

    # The answer is Compacted while a large delete is under way in these keys.
    @retry(retry=retry_if_exception_type(Compacted), wait=wait_fixed(POLL_S))
    def _fetch(self, query: Fetch) -> Fetched:
        answer: Fetched = decoded(self._read(query), Fetched)
        return answer

    def _read(self, query: Any) -> bytes:
        return self._client.read(ForStore(encode(query)))
