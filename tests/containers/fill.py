"""Runs in a replica: adds up to so many MiB to the store, and prints how many it found there and how many it added."""

import os
import sys
import time

from quorate import StoreFull, hosted

KEYS_PER_MIB = 32
REFUSALS = 8
"""A burst fills the budget for a few seconds, so only a series of refusals shows a full store."""


def fill(client, wanted):
    added = refused = 0
    while added < wanted and refused < REFUSALS:
        try:
            client.kv.put_many({f"ballast/{os.urandom(8).hex()}": os.urandom(32 << 10) for _ in range(KEYS_PER_MIB)})
        except StoreFull:
            refused += 1
        else:
            added, refused = added + 1, 0
        time.sleep(1 if refused else 0.2)
    return added


def stored_mib(client):
    page = client.kv.list("ballast/")
    keys = len(page.items)
    while page.next:
        page = client.kv.list("ballast/", start=page.next)
        keys += len(page.items)
    return keys // KEYS_PER_MIB


if __name__ == "__main__":
    with hosted(timeout_s=60) as client:
        print(stored_mib(client), fill(client, int(sys.argv[1])))
