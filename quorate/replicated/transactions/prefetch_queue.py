"""`PrefetchQueue`: the reads that were predicted (prefetch.py), and wait to go along with the next fetch.

No call depends on them. So a fetch asks for them after the reads that a run has really missed, and leaves out those
that do not fit. If the servers refuse such a fetch, the client repeats it without them.

A request is a key, a range to count, or a page of a range (read_requests.py). The dicts below serve as ordered sets.

Two kinds of prediction outlast a fetch. The ranges for which it had no room are `left_over`, and the batch asks for
them at once in a further fetch. The `second_pages` of the ranges that it has brought are fetched only if the method
reads past the first page of one of them.
"""

from collections.abc import Container, Iterable

from quorate.replicated.transactions.read_requests import ReadRequest, is_long_scan, next_page
from storage.kv.messages.commit_protocol import Fetch, Fetched, PageRequest


class PrefetchQueue:
    """The predictions of one working set."""

    def __init__(self) -> None:
        self.requests: dict[ReadRequest, None] = {}
        """What the next fetch should bring, the likeliest first."""
        self.second_pages: dict[PageRequest, None] = {}
        """The next page of each prefetched range that has more rows than its first page."""
        self.left_over: list[ReadRequest] = []
        """The ranges that the latest fetch had no room to ask for."""
        self.was_answer_cut = False
        """Whether the latest answer was full before it had all of its pages. The working set sets this."""
        self._is_allowed = True
        """False once `give_up` has turned predictions off."""

    def add_keys(self, keys: Iterable[str]) -> None:
        """Have the next fetch bring these keys too, if it has room."""
        # The server fills an answer with the keys first, and then with the pages. If the last answer was cut, predicted
        # keys with large values could crowd out a page that a run needs, in one fetch after another.
        if self._is_allowed and not self.was_answer_cut:
            self.requests.update(dict.fromkeys(keys))

    def add_ranges(self, requests: Iterable[ReadRequest]) -> None:
        """Have the next fetch bring these pages and counts too, if it has room."""
        if self._is_allowed:
            self.requests.update(dict.fromkeys(requests))

    def add_second_pages(self, needed: ReadRequest, known: Container[ReadRequest]) -> None:
        """If a loop needs the second page of one prefetched range, queue the second pages of the others too.

        needed: the page that a run is about to read. known: the requests whose answers have already arrived.
        """
        if needed in self.second_pages and needed not in known:
            self.add_ranges(page for page in self.second_pages if page not in known)

    def add_left_over(self) -> bool:
        """Queue the ranges again that the latest fetch had no room for; returns whether a fetch should follow."""
        if not self.left_over:
            return False
        self.add_ranges(self.left_over)
        self.left_over = []
        return bool(self.requests)

    def note_answer(self, query: Fetch, answer: Fetched, answered: dict[ReadRequest, object]) -> None:
        """Empty the queue after a fetch that has carried its requests, and note `second_pages` and `left_over`.

        answered: the parts of `answer`, by their requests.
        """
        for page, (rows, has_more) in zip(query.pages, answer.pages, strict=False):
            self.second_pages.pop(page, None)
            if has_more and page in self.requests:  # The fetch also has pages that were missed, and not predicted.
                second = next_page(page, rows[-1][0])
                if not is_long_scan(second):  # A page of the full size is too large to fetch on a guess.
                    self.second_pages[second] = None
        # If the answer was cut short, the rows are large, and it would cost too much to fetch more of them unasked.
        # Otherwise a range that has no answer is one for which the query had no room.
        is_complete = len(answered) == len(query.keys) + len(query.pages) + len(query.counts)
        if is_complete:
            ranges = (request for request in self.requests if not isinstance(request, str))
            self.left_over = [request for request in ranges if request not in answered]
        self.requests.clear()

    def give_up(self) -> bool:
        """After a refused fetch, predict nothing any more; returns whether a prediction may have been the cause.

        A client with a limited key may have no right to the keys that were predicted.
        """
        if not self.requests:
            return False
        self.requests, self._is_allowed = {}, False
        return True
