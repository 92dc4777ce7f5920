"""Gives the codecs the protobuf classes of etcd's messages.

The definitions are in proto/, and `python -m scripts.protos` compiles them into the one file that is loaded here.  They
get a descriptor pool of their own, because a client of etcd in the same process puts the same names into protobuf's
default pool, which takes each name only once.
"""

from pathlib import Path
from typing import Final

from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

COMPILED: Final = Path(__file__).with_name("proto") / "compiled.binpb"

_pool = DescriptorPool()
for _file in FileDescriptorSet.FromString(COMPILED.read_bytes()).file:
    _pool.Add(_file)


def messages_of(route: str) -> tuple[type[Message], type[Message]]:
    """The request and the response of a method, such as /etcdserverpb.KV/Put.  Raises KeyError if it has none."""
    method = _pool.FindMethodByName(route[1:].replace("/", "."))
    return GetMessageClass(method.input_type), GetMessageClass(method.output_type)
