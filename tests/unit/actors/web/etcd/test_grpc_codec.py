"""The services' Structs fit proto/."""

from typing import get_args, get_origin

import pytest
from msgspec import Struct
from msgspec.structs import fields

from actors.web.etcd.grpc.schema import messages_of
from actors.web.etcd.grpc_codec import Codec
from actors.web.etcd.methods import METHODS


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
