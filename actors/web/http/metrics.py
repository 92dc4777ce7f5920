"""Writes a server's metrics as Prometheus' text, and counts the requests that a port has answered.

The handlers of /metrics, at the HTTP port and at that of etcd's API, get most of their `Samples` from the gateway
actor.  They add those of their own `HttpCounts`, and pass all to `exposition`.

`Samples` maps a metric's name to pairs of label values and a number, as in `{"http_requests": [(["/v1/kv", "2xx"],
7)]}`.  `DEFINITIONS` (actors/edge/gateway/operations/metrics.py) has each metric's kind, help text and names of labels.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, Final

from aiohttp import web
from aiohttp.typedefs import Handler
from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

from actors.edge.gateway.admission.budget import Slots
from actors.edge.gateway.operations.metrics import DEFINITIONS, PREFIX, Samples

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

UNMATCHED: Final = "unmatched"
"""The label for all unknown paths: clients could make up any number of them."""

_FAMILIES: Final[Mapping[str, Any]] = {
    "counter": CounterMetricFamily,
    "gauge": GaugeMetricFamily,
    "histogram": HistogramMetricFamily,
}


class HttpCounts:
    """Counts requests by route and class of status, and open watches."""

    def __init__(self) -> None:
        self.streams = Slots()
        """The open watches by client.  Their handlers take and release these slots, and so enforce the limit."""
        self._answered: Counter[tuple[str, str]] = Counter()

    @web.middleware
    async def count(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Count every answer."""
        # If the handler raises, the request counts as a server error.
        status = 500
        try:
            response = await handler(request)
            status = response.status
            return response
        finally:
            resource = request.match_info.route.resource
            self.add(resource.canonical if resource else UNMATCHED, status)

    def add(self, route: str, status: int) -> None:
        """Count one answer."""
        self._answered[route, f"{status // 100}xx"] += 1

    def samples(self) -> Samples:
        """The counts as metric samples."""
        answered = [([route, status], count) for (route, status), count in sorted(self._answered.items())]
        return {"http_requests": answered, "http_streams": [([], self.streams.used)]}


def exposition(samples: Samples) -> bytes:
    """The samples of one scrape as text.  They have a registry of their own, so that scrapes share no state."""
    registry = CollectorRegistry()
    registry.register(_Scrape(samples))
    ProcessCollector(registry=registry)  # It registers itself, and adds the process's memory, time and open files.
    return generate_latest(registry)


class _Scrape(Collector):
    """Hands finished samples to prometheus_client, which otherwise keeps the counts itself."""

    def __init__(self, samples: Samples) -> None:
        self._samples = samples

    def collect(self) -> Iterator[Metric]:
        """One family for each definition that has samples."""
        for metric in DEFINITIONS:
            family = _FAMILIES[metric.kind](PREFIX + metric.name, metric.help, labels=metric.labels)
            for labels, value in self._samples.get(metric.name, ()):
                if metric.kind == "histogram":
                    # A histogram's value is a dict.  Each bucket counts all observations up to its limit.
                    buckets = [(str(limit), count) for limit, count in value["buckets"]]
                    family.add_metric(labels, [*buckets, ("+Inf", value["count"])], value["sum_s"])
                else:
                    family.add_metric(labels, value)
            if family.samples:
                yield family
