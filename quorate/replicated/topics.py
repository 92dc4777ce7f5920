"""`Topic`, as a method sees it, and as a handle names it for `listen`.

The class has three roles, and each has only some of the attributes:

- `Topic(keep_s=600)` in a class body only declares the field, and says in `_keep_ms` how long messages are kept.
- `open_topic` makes the view that a running method gets as `self.said`. It also has the topic's prefix in `_key`, the
  codec of its messages, and the run's `_rows`, through which it reaches the transaction.
- `TopicReference` is what `room.said` gives outside a method. It has no `_rows`, and only tells `listen` where to read.

A published message becomes a row that expires. The store gives the message its key and its id at the commit
(storage/kv/messages/topic_keys.py), so `publish` reads nothing, and publishers cannot conflict.
"""

from typing import TYPE_CHECKING, Any, NoReturn

from quorate.replicated.encoding.values import ValueCodec
from quorate.replicated.queues import delay_ms_of
from quorate.replicated.tables.containers import Container, only_through_self
from quorate.replicated.tables.rows import Rows
from storage.kv.messages.protocol import VALUE_BYTES_MAX
from transport.client.errors import TooLarge

if TYPE_CHECKING:
    from quorate.replicated.backends import Backend


class Topic[V](Container):
    """A stream of messages, each of which reaches every listener.

        said: Topic[str] = Topic(keep_s=600)

    Outside a method, all you can do with `room.said` is pass it to `listen`.

    keep_s: For how many seconds the store keeps a message, so that a listener can resume after a break.
    """

    __slots__ = ("_keep_ms",)
    _rows: Rows
    _codec: ValueCodec

    def __init__(self, *, keep_s: float) -> None:
        # `repr` shows `_key`, which in a view is the topic's prefix. A declaration has none, so it gets these words.
        self._key, self._keep_ms = "of a class", delay_ms_of(keep_s, "the keep_s of a Topic")
        if not self._keep_ms:
            raise ValueError("the keep_s of a Topic must be above 0, because listeners need time to fetch a message")

    def publish(self, message: V) -> None:
        """Send a copy of the message to all listeners, if the command commits. Publishers never conflict."""
        codec = self._codec
        # The fields that the class lists in `dropped=` are left out of the message.
        value = codec.without_dropped(codec.encode(message))
        if len(value) > VALUE_BYTES_MAX:
            raise TooLarge(
                f"a message for {codec.label} takes {len(value)} bytes, but the limit is {VALUE_BYTES_MAX}. Publish it "
                "in parts, or store it elsewhere and publish its key"
            )
        self._rows.writer(codec.label).publish(self._key, value, self._keep_ms)

    @property
    def last_id(self) -> str:
        """The id after which to listen for everything that follows the state that this method sees.

        An empty topic has such an id too. A command that reads it conflicts with other publishers, so read it in a
        query where you can.
        """
        return self._rows.reader().last_message_id(self._key)


def open_topic(declared: Topic[Any], rows: Rows, prefix: str, codec: ValueCodec) -> Topic[Any]:
    """The view of a declared topic for one run of a method."""
    view: Topic[Any] = object.__new__(Topic)
    view._rows, view._key, view._codec, view._keep_ms = rows, prefix, codec, declared._keep_ms
    return view


def publish_for[V](view: Topic[V], message: V, keep_s: float) -> None:
    """Publish a message with another `keep_s` than the topic's, as the Django layer does to follow its settings.

    A commit keeps all its messages for one topic equally long, so the last `keep_s` in it applies to all of them.
    """
    open_topic(Topic(keep_s=keep_s), view._rows, view._key, view._codec).publish(message)


class TopicReference(Topic[Any]):
    """A topic outside of a method, as in `listen(room.said)`. It cannot be read or changed."""

    __slots__ = ("backend", "codec", "prefix")

    def __init__(self, backend: "Backend", prefix: str, codec: ValueCodec) -> None:  # noqa: UP037 - not imported
        self.backend = backend
        self.prefix = self._key = prefix
        self.codec = self._codec = codec

    # `publish` and `last_id` both need `_rows`, so this property refuses them. Type checkers must not see it,
    # because it replaces a writable attribute.
    if not TYPE_CHECKING:

        @property
        def _rows(self) -> NoReturn:
            raise AttributeError(f"{only_through_self(self.codec.label)}. You can also pass the topic to `listen`")
