"""Keys of any bytes: each has one text, and snapshots of both formats keep them."""

from itertools import product

import pytest

from storage.kv.messages import protocol as kv
from storage.kv.messages.keys import key_bytes, key_text, prefix_span, shared_prefix
from storage.kv.store import KeyValueStore
from tests.unit.storage.kv.harness import apply, read

TEXTS = ["a", "\ufffdx80", "é", "\ufffd", "\U0001f512", "\ufffdxff"]
"""In the order of their keys."""


def test_every_key_has_one_text_and_every_text_one_key():
    """Also those that look like the spelling of another."""
    texts = ["", "a", "é", "\ufffd", "xff", "\ufffdxc3", "\ufffdxa9", "\ufffdxef\ufffdxbf\ufffdxbd"]
    for text in map("".join, product(texts, repeat=4)):
        assert key_text(key_bytes(text)) == text
    for key in map(b"".join, product([b"\xff", b"\xc3", *map(str.encode, texts)], repeat=3)):
        assert key_bytes(key_text(key).encode().decode()) == key
    assert key_text(b"caf\xc3\xa9/\xff") == "café/\ufffdxff"


def test_all_keys_of_a_span_have_its_prefix():
    """Rights and watches rely on it."""
    keys = {*map(b"".join, product([b"", b"\0", b"a", b"b", b"\xff"], repeat=3))}
    for start, end in product(keys, repeat=2):
        prefix = shared_prefix((start, end))
        assert all(key.startswith(prefix) for key in keys if start <= key < end)
    assert shared_prefix(prefix_span(b"shop/")) == shared_prefix((b"shop/m", b"shop0")) == b"shop/"


@pytest.mark.parametrize(("level", "magic"), [(1, b"QKV3"), (2, b"QKV4")])
def test_a_snapshot_keeps_spelled_keys(level, magic):
    """With their lease and their changes.  Pages go through them in the order of their bytes."""
    store, restored = KeyValueStore(), KeyValueStore()
    store.at_cluster_level(level)
    lease = apply(store, kv.grant(5_000)).lease
    for text in TEXTS:
        apply(store, kv.put(text, b"v", lease))
    chunks = [*store.snapshot()]
    restored.restore(chunks)

    assert chunks[0].startswith(magic)
    assert [*restored.snapshot()] == chunks
    assert [read(restored, kv.list_keys(start=text, limit=1)).next for text in TEXTS] == [*TEXTS[1:], ""]
    assert [one.key for one in read(restored, kv.watch("", 0, is_prefix=True)).changes] == TEXTS
    apply(restored, kv.revoke(lease))
    assert len(restored) == 0
