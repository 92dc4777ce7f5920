"""Records how the replicated calls of this process fetch their rows."""

from quorate.replicated.calls import links
from tests.support.waiting import DEADLINE_S
from transport.client import own_server
from transport.client.blocking import ClientThread
from transport.client.local_route import LocalRoute
from transport.protocol import LINEARIZABLE, LOCAL


def record_fetches(patch=setattr):
    """Return a list that gets the consistency of each fetch."""
    fetches = []

    def spy(owner, name, consistency_of):
        def recorded(*arguments, **options):
            fetches.append(consistency_of(arguments, options))
            return original(*arguments, **options)

        original = getattr(owner, name)
        patch(owner, name, recorded)

    patch(own_server, "PATIENCE_S", DEADLINE_S)  # On a busy machine, a late answer would add a fetch.
    spy(links.BatchLink, "read", lambda *_: LINEARIZABLE)
    spy(links, "read_from_local_server", lambda _, options: options["consistency"])
    spy(ClientThread, "read_from_local_server", lambda arguments, _: arguments[2])
    spy(LocalRoute, "read_from_task", lambda *_: LOCAL)
    return fetches
