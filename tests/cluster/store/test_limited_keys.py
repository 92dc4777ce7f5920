"""Key files that allow less than everything: what their holders can do, and what is refused in one line."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from quorate import Client, Refused
from tests.cluster.harness import generate
from tests.support.cluster import Cluster
from tests.support.command import Outcome, run

pytestmark = pytest.mark.cluster


def limited(path: Path, cluster: Cluster, role: str, *prefixes: str) -> Path:
    """A client's key file, made as a user makes it."""
    options = [word for prefix in prefixes for word in ("--prefix", prefix)]
    return generate(path, "--client-of", str(cluster.key), "--role", role, *options)


@pytest.mark.slow
def test_a_key_file_allows_what_it_says(cluster: Cluster, tmp_path: Path) -> None:
    """Reading, writing and operating, for some keys or for all; changing the file gains nothing."""
    cluster.key = generate(tmp_path / "cluster.key")
    cluster.form(1)
    (server,) = cluster.servers
    server.put("shop/a", "v")
    server.put("lamp/a", "v")

    def type_in(key: Path, command: str) -> Outcome:
        return run(*command.split(), env={"QUORATE_ADDRESS": server.address, "QUORATE_KEY": str(key)})

    reader = limited(tmp_path / "reader.key", cluster, "read")
    shop = limited(tmp_path / "shop.key", cluster, "write", "shop/")
    operator = limited(tmp_path / "operator.key", cluster, "operate")
    forged = tmp_path / "forged.key"
    forged.touch(0o600)
    forged.write_text(reader.read_text().replace('role = "read"', 'role = "operate"'))

    for key, command in [
        (reader, "kv get lamp/a"),
        (reader, "members"),
        (reader, f"backup {tmp_path}/backup"),
        (shop, "kv put shop/a w"),
        (shop, "kv list shop/"),
        (shop, "status"),
        (shop, "replicas diff shop/"),
        (operator, "lock job -- true"),
        (operator, "raft snapshot"),
    ]:
        assert type_in(key, command).code == 0, (key.name, command)
    for key, command, why in [
        (reader, "kv put lamp/a w", "this key file may read, not write"),
        (reader, "lock job -- true", "this key file may read, not write"),
        (reader, "leave", "this key file may read, not operate"),
        (reader, "replicas keep s0", "this key file may read, not operate"),
        (shop, "replicas diff", "this key file is limited to keys that begin with 'shop/'. Give one of"),
        (shop, "monitor", "this key file may write, not operate"),
        (shop, "kv get lamp/a", "this key file only allows keys that begin with 'shop/', not 'lamp/a'"),
        (shop, f"backup {tmp_path}/no", "this key file only allows keys that begin with 'shop/', not all keys"),
        (shop, "kv watch lamp/", "this key file only allows keys that begin with 'shop/', not 'lamp/'"),
        (forged, "kv get lamp/a", "the limits in the key file were not issued with this server's key"),
    ]:
        refused = type_in(key, command)
        assert (refused.code, refused.error.startswith(f"error: {why}")) == (1, True), (key.name, command, refused)
    assert server.is_running
    assert server.get("lamp/a") == b"v"


async def test_a_refusal_is_of_one_request_alone(cluster: Cluster, tmp_path: Path) -> None:
    """Of many that a program makes at once, those that are allowed are carried out."""
    cluster.key = generate(tmp_path / "cluster.key")
    cluster.form(1)
    (server,) = cluster.servers
    async with Client(server.address, key=limited(tmp_path / "shop.key", cluster, "write", "shop/", "lamp/")) as client:
        keys = [f"{place}/{number}" for number in range(20) for place in ("shop", "lamp", "till")]
        ends = await asyncio.gather(*(client.kv.put(key, "v") for key in keys), return_exceptions=True)

        refused = {key for key, end in zip(keys, ends, strict=True) if isinstance(end, Refused)}
        assert refused == {key for key in keys if key.startswith("till/")}
        assert set(server.state()) == set(keys) - refused
        await client.kv.watch("shop/", prefix=True)
        with pytest.raises(Refused, match="not all keys"):
            await client.kv.watch("", prefix=True)
