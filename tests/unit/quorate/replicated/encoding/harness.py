"""What the tests of stored rows share."""

import json

from quorate import change_rows
from tests.unit.quorate.replicated.sites import site_of

KEY = "replicated/site/default/users/a"
CONVERSIONS = {
    "always": ("ignore", "if 'name' in data: data['first'] = data.pop('name')", ["Anna", ""]),
    "if empty": ("ignore", "data['first'] = data.get('first') or data.get('name', '')", [""]),
    "forbidden": ("forbid", "if 'first' not in data: data['first'] = data.pop('name')", ["Ann", "Anna", ""]),
    "if missing": ("ignore", "if 'first' not in data: data['first'] = data.pop('name')", []),
    "as advised": ("ignore", "data.setdefault('first', data.pop('name', ''))", []),
    "forbidden, as advised": ("forbid", "data.setdefault('first', data.pop('name', ''))", []),
}
"""The model's `extra`, its validator, and the values of `first` that cannot be stored beside the `name` "Ann"."""


class OneRow:
    """A table with one stored row."""

    def __init__(self, client, kind, tree):
        self._kv, self.site = client.kv, site_of(kind, str).on(client)
        client.kv.put(KEY, json.dumps(tree, separators=(",", ":")))

    def stored(self):
        return json.loads(self._kv.list(KEY).items[0].value)

    def edit(self, function):
        return self.site.change(lambda site: function(site.users["a"]))

    def backfill(self, change=None):
        change_rows(self.site, type(self.site).users, change, name="backfill")
