"""Tells which instances of replicated classes are being restored. storage/kv/tables/restores.py does the restoring.

A client first uploads an instance's old state. The store then replaces the instance's rows in many steps, and the
instance is a mixture of two states meanwhile, which no call may read or write.

The whole state of a restore lies in ordinary keys under `replicated//~index/~restore/`. So snapshots and backups need
nothing else, and a cluster that is restored from such a backup completes the replacement.

A restore has three kinds of keys there:

- Its `RestorePlan` says how far it has come. The phases are "uploading", "rows", "items" and "done", and the instance
  is being replaced during "rows" and "items".
- Its parts hold the uploaded rows. Their keys include a random number, the `upload`, which the plan names.
- It can stop the instance's commits ("hold") for a few seconds before the replacement begins.

Every commit asks for the restores, so the answer is cached. The cache lies in `Keyspace.indexes`, because that object
is told of each change in an `~index/` folder anyway, and then resets the cache.

An `instance` is the prefix of its keys, `replicated/CLASS/INSTANCE/`.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from storage.kv.messages.keys import Span, prefix_span
from storage.kv.messages.layout import RAW_RESTORES, ROOT, instance_of
from storage.kv.messages.restore_protocol import RestorePlan, plan_in
from storage.kv.state.stored_values import value_of
from storage.levels import INSTANCE_RESTORE_LEVEL

if TYPE_CHECKING:
    from storage.kv.state.keyspace import Keyspace
    from storage.kv.state.overdue import View

PLANS: Final = RAW_RESTORES + b"plans/"
HOLDS: Final = RAW_RESTORES + b"holds/"
PARTS: Final = RAW_RESTORES + b"parts/"

_ROOT: Final = ROOT.encode()


class Restores(NamedTuple):
    """What the store has to know of the restores in progress."""

    replacing: dict[bytes, RestorePlan]
    """The plan of each instance that is being replaced, by the instance's prefix."""
    closed: list[Span]
    """The key ranges of the instances that take no commit, because they are held or being replaced."""
    abandoned: Span | None
    """A range of parts that no plan needs any more, for a step to remove; None if there are none."""

    @property
    def has_steps(self) -> bool:
        """Whether there is background work."""
        return bool(self.replacing or self.abandoned)

    def closes(self, span: Span) -> bool:
        """Whether a range has keys of a closed instance."""
        return any(start < span[1] and span[0] < end for start, end in self.closed)


_NONE: Final = Restores({}, [], None)


def key_in(folder: bytes, instance: bytes) -> bytes:
    """The key of an instance's plan or hold."""
    return folder + instance.removeprefix(_ROOT)


def parts_prefix(instance: bytes, upload: int) -> bytes:
    """The prefix of an upload's parts."""
    return b"%s%016x/" % (key_in(PARTS, instance), upload)


def restores_of(keys: Keyspace) -> Restores:
    """The restores as of now.

    A plan or hold whose deadline has passed counts until its key is removed. The cache is reset only when a key
    changes, so an answer that depended on the time could differ between servers.
    """
    if keys.level < INSTANCE_RESTORE_LEVEL:
        return _NONE
    if keys.indexes.restores is None:
        keys.indexes.restores = _find_restores(keys)
    return keys.indexes.restores


def _find_restores(keys: Keyspace) -> Restores:
    plans = _plans_in(keys.stored_values.pairs(*prefix_span(PLANS)))
    replacing = {instance: plan for instance, plan in plans.items() if plan.is_replacing}
    held = (_instance_in(HOLDS, key) for key, _ in keys.stored_values.pairs(*prefix_span(HOLDS)))
    closed = [prefix_span(instance) for instance in (*replacing, *held) if instance]
    start, end = prefix_span(PARTS)
    needed = (parts_prefix(instance, plan.upload) for instance, plan in plans.items() if plan.phase != "done")
    # Any part in a gap between the needed uploads is abandoned. The first such gap is enough for the next step. The
    # empty range `(end, end)` makes the loop also look at the gap after the last upload.
    for first, last in [*sorted(map(prefix_span, needed)), (end, end)]:
        if keys.stored_values.count(start, first):
            return Restores(replacing, closed, (start, first))
        start = last
    return Restores(replacing, closed, None)


def _instance_in(folder: bytes, key: bytes) -> bytes:
    """The prefix of the instance that the key of a plan or a hold names; empty if it names none."""
    instance = _ROOT + key.removeprefix(folder)
    return instance if instance_of(instance) == instance else b""


def _plans_in(pairs: Iterable[tuple[bytes, bytes]]) -> dict[bytes, RestorePlan]:
    found = ((_instance_in(PLANS, key), plan_in(value_of(stored))) for key, stored in pairs)
    return {instance: plan for instance, plan in found if instance and plan}


def mixed_at(keys: Keyspace, revision: int, view: View | None) -> list[Span]:
    """The key ranges of the instances that were being replaced at a revision, and that a fetch must not read.

    view: the stored values as of that revision. If it is None, the history must still know the revision.
    """
    # No restore has ended after the revision `restored_at`. For an earlier revision, the present plans may lack a
    # restore that was under way then, so read the plans of that revision.
    if 0 < revision < keys.restored_at and keys.level >= INSTANCE_RESTORE_LEVEL:
        span = prefix_span(PLANS)
        plans = _plans_in(keys.page_pairs(span, revision) if view is None else view.pairs(*span))
        return [prefix_span(instance) for instance, plan in plans.items() if plan.is_replacing]
    # No restore has ended since, so each that was under way then still is. `began` is the revision of its start.
    replacing = restores_of(keys).replacing
    return [prefix_span(instance) for instance, plan in replacing.items() if plan.began <= revision]
