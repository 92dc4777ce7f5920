"""The program of the page "Tenants" does what that page says."""

import pytest

from quorate import run_query
from tests.support.pages import blocks

HEADINGS = [
    "Tenants",
    "Run the jobs of all tenants",
    "Log in across tenants",
    "Report and migrate",
    "Erase, export and restore one tenant",
]


def test_the_help_desk_runs():
    page = {"__name__": __name__}
    for heading in HEADINGS:
        for block in blocks("docs/applications/tenants.md", heading):
            if block.language == "python":
                exec(block.text, page)
    with page["client"] as client:
        other = page["Desk"].on(client, "Müller GmbH")
        assert run_query(other, lambda desk: [*desk.tickets.values()]) == [page["Ticket"]("Where is my invoice?", True)]
        assert page["accounts"].log_in("ann@acme.example") is None
        page["accounts"].invite("ann@acme.example", "Müller GmbH", "agent")
        with pytest.raises(ValueError, match="belongs to another tenant"):
            page["accounts"].invite("ann@acme.example", "acme", "agent")
