"""The alerts and the dashboard know the metrics that a server has.  tests/operating runs them in Prometheus."""

import re

from actors.gateway.operations.metrics import DEFINITIONS, PREFIX
from actors.http.metrics import exposition
from scripts.dashboard import dashboard
from tests.unit.project.sources import ROOT

FILES = ROOT / "deploy" / "monitoring"
ENDS = {"gauge": "", "counter": "_total", "histogram": "_bucket"}
DEFINED = {PREFIX + one.name + ENDS[one.kind] for one in DEFINITIONS}


def metrics_in(text):
    """The names of metrics."""
    return set(re.findall(r"\b(?:quorate|process)_\w+", text))


def test_every_metric_is_on_the_dashboard():
    """A new one needs a panel in scripts/dashboard.py, and `make reference`."""
    assert DEFINED - metrics_in(dashboard()) == set()
    assert (FILES / "dashboard.json").read_text() == dashboard()


def test_alerts_and_panels_use_metrics_that_exist():
    """An alert on a misspelt one would never fire."""
    used = metrics_in((FILES / "alerts.yml").read_text() + dashboard())
    assert used - DEFINED - metrics_in(exposition({}).decode()) == set()
