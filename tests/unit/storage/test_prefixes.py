"""The byte prefixes by which servers and clients tell commands apart without decoding them."""

import pytest

from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.nesting import FLAT
from transport.protocol import RENEW_OR_REVOKE
from transport.util.decoding import prefix_of, tag_bytes, tag_of


def test_flat_commands_are_those_of_level_3() -> None:
    """Servers of two releases must agree on which commands may be nested too deeply."""
    assert FLAT == (b"\x93\xa3put", b"\x94\xa3put", b"\x93\xa8put_many", b"\x97\xa5e.put")


def test_the_prefixes_of_a_renewal_and_a_revoke() -> None:
    """The clients cannot import these structs."""
    assert (prefix_of(kv.Renew), prefix_of(kv.Revoke)) == RENEW_OR_REVOKE


def test_an_encoded_struct_begins_with_its_prefix() -> None:
    """Defaults are encoded too, so the number of fields is fixed."""
    for one in (kv.Put("k", b"v"), kv.PutMany(["k"], [b"v"]), kv.Get("k"), kv.Renew(1), etcd.PutRequest()):
        assert kv.encode(one).startswith(prefix_of(type(one)))


def test_both_kinds_of_transaction_contain_one_tag() -> None:
    """The gateway searches a request for that one alone."""
    assert tag_bytes(kv.Txn) in kv.encode(etcd.TxnRequest())


@pytest.mark.parametrize("encoded", [b"", b"\x90", b"\x91\x01", b"\xa3put", b"\x92\xa3put", b"\x91\xa1\xff"])
def test_only_a_whole_array_that_begins_with_a_text_has_a_tag(encoded: bytes) -> None:
    """Damaged bytes raise nothing."""
    assert tag_of(encoded) is None
