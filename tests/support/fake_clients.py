"""For a client that only pretends to be connected."""

from quorate.replicated.schema import gate


class _AllOpen(dict):
    def setdefault(self, declared, _default=None):
        return {f"replicated/~shape.{declared.name}": gate.SchemaGate(declared, "", key="")}


def pretend_open(client):
    """Its classes skip the schema check, because that check goes past the `read` that such a client overrides."""
    client.is_open = True
    gate._gates[client] = _AllOpen()
