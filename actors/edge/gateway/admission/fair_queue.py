"""A queue for each client, served round-robin, so that a client with many requests cannot hold up one with few.

The gateway uses it wherever clients wait: for memory, for time to decode, for long reads and for large writes. A `key`
names a client or a connection. For example, if client A adds a1 and a2, and then client B adds b1, the items are served
as a1, b1, a2.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator


class FairQueue[Key: Hashable, Item: Hashable](dict[Key, OrderedDict[Item, None]]):
    """Maps each key to its waiting items, oldest first.  The key that is served next comes first.

    A key that was served goes to the back, and a key without items is dropped.  Change the queue only through these
    methods.  It is a dict so that the code for every put and get can ask whether anything waits without the cost of a
    Python call.  Each `OrderedDict` serves as an ordered set, from which any item can be withdrawn quickly.
    """

    def add(self, key: Key, item: Item) -> None:
        """Put an item at the end of its key's queue."""
        self.setdefault(key, OrderedDict())[item] = None

    def holds(self, key: Key, item: Item) -> bool:
        """Whether the item waits in this key's queue."""
        return item in self.get(key, ())

    def first(self, key: Key) -> Item:
        """The oldest item of a key."""
        return next(iter(self[key]))

    def remove(self, key: Key, item: Item) -> None:
        """Withdraw an item.  Its key keeps its position."""
        del self[key][item]
        if not self[key]:
            del self[key]

    def move_to_back(self, key: Key) -> None:
        """Let all other keys go before this one, if it has items."""
        if key in self:
            self[key] = self.pop(key)

    def take(self, key: Key) -> Item:
        """Serve a key: remove its oldest item, and move the key to the back."""
        item = self.first(key)
        self.remove(key, item)
        self.move_to_back(key)
        return item

    def take_next(self) -> Item:
        """Serve the key that has waited longest."""
        return self.take(next(iter(self)))

    def take_ready(self, is_ready: Callable[[Item], bool]) -> Iterator[Item]:
        """Serve the keys round-robin.  A key whose oldest item is not ready is left out, and keeps its position.

        Items are taken one at a time, so `is_ready` sees what the caller has done with the earlier ones.
        """
        keys = [*self]
        for key in keys:
            if is_ready(self.first(key)):
                item = self.take(key)
                # The key has more items, so it is served again: the loop also visits what is appended.
                if key in self:
                    keys.append(key)
                yield item
