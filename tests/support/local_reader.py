"""The beginning of programs that read by the local socket of the server in their first argument."""

LOCAL_READER = """
import os, signal, sys, time
from quorate import SyncClient
from quorate.internals import *
from storage.kv.messages.protocol import get
from transport.client import own_server

own_server.PATIENCE_S = 60
client = SyncClient(sys.argv[1], timeout_s=240)
client.kv.put_many({"ann": "for ann", "bob": "for bob"})

def check(name):
    query = get(name)[:]
    while not (has_local_socket(client) and (answer := read_from_local_server_blocking(client, query, "linearizable"))):
        time.sleep(0.01)
    assert f"for {name}".encode() in answer

check("ann")
"""
