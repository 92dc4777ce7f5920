"""A server that is still loading its state calls no key absent."""

import pytest

from quorate import KeyValue, Node, NodeConfig
from tests.ports import free_ports

pytestmark = pytest.mark.cluster


@pytest.mark.slow
async def test_the_first_stale_read_after_a_restart_has_the_last_write(tmp_path):
    """The commit index on disk does not cover that write."""
    config = NodeConfig(tmp_path, bind=f"127.0.0.1:{free_ports(1)}", http="off")
    async with Node(config) as node:
        for batch in range(300):
            await KeyValue(node).put_many({f"{batch}/{number}": b"v" for number in range(100)})
    async with Node(config) as node:
        assert (await KeyValue(node).get_stale("299/0")).answer
