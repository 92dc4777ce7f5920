"""Lets each counter begin at 0 for Prometheus.

`rate` and `increase` see only the differences between samples. If a method's series first appeared with 50 errors,
those errors would be in no panel and no alert. A server cannot list such series in advance, because it learns of a
method only from its calls. So a scraper gets 0 as the first sample of a series, and the count with its next scrape.

The handler of /metrics (api.py) passes its samples through `from_zero`.
"""

from collections.abc import Hashable
from time import monotonic
from typing import Any, Final

from actors.edge.gateway.operations.metrics import DEFINITIONS, Samples

SCRAPER_HEADER: Final = "X-Prometheus-Scrape-Timeout-Seconds"
"""Prometheus sends this header. Other readers, such as curl, may ask only once, so they get the counts at once."""
SCRAPERS_MAX: Final = 16

_CUMULATIVE: Final = frozenset(metric.name for metric in DEFINITIONS if metric.kind != "gauge")
_RECENT_S: Final = 300
"""A scraper that has stayed away for longer than this is treated as a new one."""
_START_ENDS_AT: Final = monotonic() + _RECENT_S
"""A scraper that first comes after this time gets the counts at once, because old calls would look like a burst.

The time belongs to the process, because most counts outlast a restart of the HTTP actor.
"""


class FirstSamples:
    """Remembers when each of the latest scrapers came, and which series it has seen."""

    def __init__(self) -> None:
        self._seen: dict[Hashable, tuple[float, dict[str, set[tuple[str, ...]]]]] = {}
        """For each scraper, the time of its last scrape, and the labels that it got for each metric. The scraper that
        has stayed away longest comes first."""

    def from_zero(self, scraper: Hashable, samples: Samples) -> Samples:
        """The samples, with 0 for the counters and histograms that are new to this scraper."""
        now = monotonic()
        came_at, seen = self._seen.pop(scraper, (now, {}))
        if now - came_at > _RECENT_S:  # All calls during the scraper's outage would look like one burst.
            seen = {}
        self._seen[scraper] = now, seen
        if len(self._seen) > SCRAPERS_MAX:
            del self._seen[next(iter(self._seen))]
        is_starting = now < _START_ENDS_AT
        result = dict(samples)
        for name in _CUMULATIVE.intersection(samples):
            present = {tuple(labels) for labels, _ in samples[name]}
            # If the scraper has never seen this metric, its series count as new only just after the server's start.
            known = seen.get(name, set() if is_starting else present)
            result[name] = [
                (labels, value if tuple(labels) in known else _zero(value)) for labels, value in samples[name]
            ]
            seen[name] = present
        return result


def _zero(value: Any) -> Any:
    if isinstance(value, int | float):
        return 0
    return {"buckets": [[bound, 0] for bound, _ in value["buckets"]], "count": 0, "sum_s": 0}
