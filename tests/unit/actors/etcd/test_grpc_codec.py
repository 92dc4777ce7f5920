"""The services' Structs fit proto/, and cached headers are those that were sent."""

import random
from typing import get_args, get_origin

import pytest
from hpack import Encoder, NeverIndexedHeaderTuple
from msgspec import Struct
from msgspec.structs import fields

from actors.etcd.grpc.h2_speedups import ServerH2
from actors.etcd.grpc.schema import messages_of
from actors.etcd.grpc_codec import Codec
from actors.etcd.methods import METHODS


def filled(kind, depth=0):
    """A value of a type, in which no field has its default."""
    if get_args(kind):
        is_list = get_origin(kind) is list
        if depth > 3:
            return [] if is_list else None
        item = filled(get_args(kind)[0], depth)
        return [item] if is_list else item
    if issubclass(kind, Struct):
        return kind(**{field.name: filled(field.type, depth + 1) for field in fields(kind)})
    return kind(1)


@pytest.mark.parametrize(
    "method", [one for one in METHODS if one.handler and "quorate" not in one.path], ids=lambda one: one.name
)
def test_every_field_of_a_method_is_in_its_messages(method):
    """A field that is added to a Struct alone would never arrive, or break every answer."""
    request, response = messages_of(method.route)

    answer = response.FromString(Codec(method).encode(filled(method.response)))

    assert {field.name for field, _ in answer.ListFields()} == set(method.response.__struct_fields__)
    assert set(method.request.__struct_fields__) <= set(request.DESCRIPTOR.fields_by_name)


def test_a_call_never_gets_the_headers_of_another():
    """The same bytes mean another token once HPACK's table has moved."""
    chance, encoder, decoder = random.Random(1), Encoder(), ServerH2().decoder
    for _ in range(3_000):
        if chance.random() < 0.05:
            encoder.header_table_size = chance.choice([0, 40, 100, 200])
        headers = [(b"token", b"%d" % chance.randrange(4)), NeverIndexedHeaderTuple(b":path", b"/a")]

        assert decoder.decode(encoder.encode(headers), raw=True) == headers
