"""The alerts and the dashboard know the metrics that a server has.  tests/operating runs them in Prometheus."""

import re

from actors.edge.gateway.operations.metrics import DEFINITIONS, PREFIX
from actors.web.http.metrics import exposition
from scripts.dashboard import dashboard
from tests.support.pages import text_of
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
    histograms = [PREFIX + one.name for one in DEFINITIONS if one.kind == "histogram"]
    totals = {name + end for name in histograms for end in ("_sum", "_count")}
    assert used - DEFINED - totals - metrics_in(exposition({}).decode()) == set()


def test_the_repairs_are_listed_by_words_that_the_product_says():
    """A reader searches that page for the text of a message or the name of an alert."""
    page = text_of("docs/operations/recovery.md#Find the repair")
    packages = ("actors", "commands", "quorate", "storage", "transport")
    code = "".join(path.read_text("utf-8") for package in packages for path in (ROOT / package).rglob("*.py"))
    alerts = re.findall(r"alert: (\w+)", (FILES / "alerts.yml").read_text())

    assert [words for words in re.findall(r'"(.+?)"', page) if words not in code] == []
    assert set(re.findall(r"`(Quorate\w+)`", page)) - set(alerts) == set()


def test_the_links_of_alerts_lead_to_a_page_and_its_heading():
    for page, anchor in re.findall(r"(docs/\S+\.md)#?([\w-]*)", (FILES / "alerts.yml").read_text()):
        headings = re.findall(r"(?m)^#+ (.+)", (ROOT / page).read_text("utf-8"))
        assert not anchor or anchor in [heading.lower().replace(" ", "-") for heading in headings], page


def test_the_help_of_each_gossip_metric_describes_that_metric():
    helps = {one.name.removeprefix("gossip_"): one.help.lower() for one in DEFINITIONS if "gossip_" in one.name}
    words = {name: name.rpartition("_")[2] for name in helps} | {"refutations": "refuted", "queue": "waiting"}
    assert [name for name, word in words.items() if word not in helps[name]] == []
