"""Takes and ends claims on the queue of `Pages` (keyed_jobs.py) step by step, without a consumer."""

from uuid import uuid4

from storage.kv.messages.claim_protocol import Claim, ClaimOutcome
from storage.kv.messages.commit_protocol import Commit
from storage.kv.messages.protocol import decode_result, encode
from storage.kv.state.claims import state_prefix

QUEUE = "replicated/pages/default/jobs/"
LONG_MS = 10**9


def send(client, request):
    return decode_result(client.propose(encode(request)))


def take(client, ttl_ms=LONG_MS):
    """Claim a job as a consumer of any release does; returns the claim and the job."""
    claim, value = next(iter(send(client, Claim(QUEUE, ttl_ms, [uuid4().hex])).items.values()), ("", b""))
    return claim, value.decode().strip('"')


def end(client, claim, how, delay_ms=0):
    if how == "commit":
        send(client, Commit(writes={state_prefix(QUEUE, "claimed") + claim: None}))
    else:
        assert not send(client, Claim(QUEUE, 1, endings=[ClaimOutcome(claim, how, delay_ms)])).lost
