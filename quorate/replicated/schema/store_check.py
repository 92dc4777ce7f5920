"""Checks that a new release of a class would not harm the stored data. gate.py runs this before the first calls.

`StoreCheck.run` has these steps:

1. It reads the registry (registry.py). A release that has served before is a restart or a rollback. In place of steps 2
   and 3, only the defaults of its records are compared.
2. It compares any other release with the last one (compatibility.py). Each finding refuses the release unless the class
   accepts it. If a finding depends on the data, the check reads the rows of the affected fields, in all instances that
   the client may read.
3. It has the servers enforce each new unique index, unless rows share a value there (unique_indexes.py).
4. It records the release in the registry, so that the next process is a restart. A program that the registry does not
   know yet is usually left out, and gate.py adds it after its first write.
"""

from contextlib import suppress
from math import inf
from typing import TypeAlias

from quorate.client import Client
from quorate.errors import Conflict, StoreFull
from quorate.internals import granted_prefixes, may_write, plain_store
from quorate.replicated.schema.class_schema import ClassSchema
from quorate.replicated.schema.compatibility import CompatibilityCheck, restart_risks
from quorate.replicated.schema.findings import SchemaFinding
from quorate.replicated.schema.registration import added_to, note_removed_fields, served_as
from quorate.replicated.schema.registry import Registry, SchemaVersion
from quorate.replicated.schema.risks import RiskEvidence, SchemaRisk
from quorate.replicated.schema.store_access import PAGE_ROWS, StoreAccess, batches
from quorate.replicated.schema.unique_indexes import UniqueIndexes
from quorate.replicated.transactions.transaction import prefix_end
from storage.kv.messages.commit_protocol import Fetch, Row
from storage.kv.messages.layout import shape_keys
from transport.client.errors import Refused
from transport.telemetry.logs import logger

_Findings: TypeAlias = dict[SchemaFinding, str | None]
"""Findings, each with a key of the store that shows it, or with None if it holds whatever is stored."""
_Shown: TypeAlias = list[tuple[SchemaFinding | None, str]]
"""What each confirmed risk reports, with the key that has confirmed it. A harmless default factory reports None."""

_log = logger("quorate.calls")


class StoreCheck:
    """One check of a class against the store, on the client's loop.

    declared: the class of this process. Its `entry` describes it in the registry's form, and `entry.by` is its name.
    prefix: the prefix of the keys of one instance of the class.
    is_stale: whether the check reads one server's copy, which needs no quorum. It then writes nothing, unless it meets
        a new unique index.
    """

    def __init__(self, client: Client, declared: ClassSchema, prefix: str, *, is_stale: bool) -> None:
        self._client, self._declared = client, declared
        granted = granted_prefixes(client)
        self._registry_keys = [key for key in shape_keys(prefix) if key.startswith(granted)]
        """The keys that the client may read, each with one list of versions. Together those lists are the registry.
        There are up to three, because a client whose key file limits it to the class or to one instance keeps a list
        inside that prefix. The check writes to the first key."""
        self._store = StoreAccess(client, declared, prefix, is_stale=is_stale)
        self._unique = UniqueIndexes(client, declared, prefix, self._store)
        self._may_record = not is_stale and may_write(client, self._store.scope)
        self.revision: float = inf
        """The revision at which it has read the registry, or infinity if it has not."""
        self.brings_index = False
        """Whether the class has an index that no version has had. The gate then has the servers start building it."""

    @property
    def heard_at(self) -> float:
        """When the servers last answered. The gate counts a waiting call's timeout from then."""
        return self._store.heard_at

    async def has_shapes(self) -> bool:
        """Whether the registry has any entry, which it has once some version of the class has written."""
        return any(value for value, _ in await self._read_registries())

    async def _read_registries(self) -> list[Row]:
        """Return the value and the revision at each of `_registry_keys`. The value is None if the key is absent."""
        answer = await self._store.fetch(Fetch(keys=self._registry_keys, pages=[], counts=[]))
        self.revision = answer.revision
        return answer.rows

    async def plainly_fits(self) -> bool:
        """Whether `run` would surely pass. This writes nothing and reads no rows, so False means only "not sure"."""
        registry = _registry_in(await self._read_registries())
        if not registry.entries:
            return True
        if served := served_as(self._declared, registry):
            return not restart_risks(self._declared, registry, served)
        check = CompatibilityCheck(self._declared, registry)
        if check.risks(self._declared.accepted):
            return False
        if check.has_same_fields:  # Only code was edited, and no field, index or default.
            return True
        # Rows may share a value in a unique index, and a removed field may still have such an index in the store.
        if self._unique.enforceable() or check.removed_from_rows():
            return False
        return not await self._new_unenforced(registry.entries)

    async def run(self, *, is_starting: bool) -> None:
        """Raise HarmfulChange, or prepare the class for its calls.

        is_starting: whether the release now begins to serve, and so becomes the last release in the registry. It is
            False if a running process repeats the check after a restore.
        """
        declared = self._declared
        registry = await self._check_and_record(is_starting=is_starting)
        # A record that replaces another keeps the stored fields that the class does not know, because they may be a
        # newer release's. This tells the codecs which of those fields were removed instead, and must not be kept.
        note_removed_fields(declared, registry)
        expiring = registry.expiring_for(declared.entry)
        for table, codec in declared.codecs.items():
            codec.expiring_in = expiring.get(table, "")
        # A unique value that Quorate does not keep unique passes if it is not new, but each start warns of it.
        if is_starting and not self._store.is_stale:
            for finding in declared.unenforced:
                if not finding.is_among(declared.accepted):
                    _log.warning("%s.%s", declared.entry.by, finding)

    async def _check_and_record(self, *, is_starting: bool) -> Registry:
        """Go through the four steps, and return the registry as it was before the last one."""
        declared = self._declared
        while True:
            lists = await self._read_registries()
            registry = _registry_in(lists)
            served = served_as(declared, registry)
            has_read_rows = False
            if served:
                self._refuse_unaccepted(await self._confirmed(restart_risks(declared, registry, served)))
            else:
                has_read_rows = await self._check_new_release(registry)
            # A program that the list does not know yet is added only by its first write (gate.py), so that a script
            # which only reads leaves no trace. But a check that had to read rows is recorded, so that it is not
            # repeated.
            is_known_program = bool(served or registry.releases_of(declared.entry))
            own_list, revision = lists[0]  # The list is None if no version has been added to it yet.
            if self._may_record and own_list and (has_read_rows or is_known_program):
                try:
                    await self._record(own_list, revision, is_starting=is_starting)
                except Conflict:
                    continue  # Another process has started at the same moment.
            return registry

    async def _record(self, value: bytes, revision: int, *, is_starting: bool) -> None:
        """Record the release in the list `value`. Raises Conflict if that list has changed since `revision`."""
        updated = added_to(self._declared, value, is_starting=is_starting)
        if updated:
            with suppress(StoreFull, Refused):  # The class may serve all the same. The next start checks it again.
                await plain_store(self._client).put(self._registry_keys[0], updated, revision=revision)

    async def _check_new_release(self, registry: Registry) -> bool:
        """Raise HarmfulChange if a new release must not serve. Returns whether the check needed the stored rows."""
        entries = registry.entries
        found = await self._new_unenforced(entries)
        risks, has_same_fields = [], False
        if entries:
            check = CompatibilityCheck(self._declared, registry)
            risks, has_same_fields = check.risks(self._declared.accepted), check.has_same_fields
            found |= await self._confirmed(risks)
            found |= await self._unique.of_removed_fields(check.removed_from_rows())
        self._refuse_unaccepted(found)

        self.brings_index |= bool(self._declared.new_indexes(entries, is_unique=False))
        # Making an index unique needs a quorum, so a stale check does it only if the registry has an entry. With
        # `has_same_fields`, an earlier release had the same indexes, and there is nothing new to enforce.
        may_enforce = may_write(self._client, self._store.scope) and (entries or not self._store.is_stale)
        if not has_same_fields and self._unique.enforceable() and may_enforce:
            has_searched = await self._unique.enforce(entries)
            return has_searched or bool(risks)
        return bool(risks)

    def _refuse_unaccepted(self, found: _Findings) -> None:
        lines = []
        for finding, key in found.items():
            if not finding.is_among(self._declared.accepted):
                where = "" if key is None else f"; see {key!r}"
                lines.append(f'\n- {finding}{where} (if you intend this, add accept=["{finding.id}"])')
        if lines:
            raise self._declared.refusal(
                f"it does not fit the stored data. Change its class statement:{''.join(lines)}"
            )

    async def _new_unenforced(self, entries: list[SchemaVersion]) -> _Findings:
        """Return the findings for new values that are declared as unique, but that Quorate would not keep unique.

        A value is not new if some version has served with it. A version of 0.10.0 has not noted such values, and rows
        without any registry may be of any version. Both get the benefit of the doubt, so that an upgrade of Quorate
        does not refuse a class that has been serving.
        """

        def has_had(entry: SchemaVersion, path: str) -> bool:
            if entry.reads or entry.traits:
                return path in entry.facts.unenforced
            # The entry is of 0.10.0 or earlier, so it is enough that its rows had the fields. The path of a unique
            # combination is such as "users.team+name", and `holders` gives the records of the rows of "users".
            names = {*path.partition(".")[2].split("+")}
            return any(names <= entry.shape.records[record].fields.keys() for record in entry.shape.holders(path))

        found = [finding for finding in self._declared.unenforced if finding.id not in self._declared.accepted]
        if found and not entries:
            (key_count,) = await self._store.count([(self._store.scope, prefix_end(self._store.scope))])
            if key_count:  # The class has data but no registry, so we do not know which version has written it.
                return {}
        return {finding: None for finding in found if not any(has_had(entry, finding.path) for entry in entries)}

    # --- reading rows -------------------------------------------------------------------------------------------------

    async def _confirmed(self, risks: list[SchemaRisk]) -> _Findings:
        """Return the findings that the stored data bears out."""
        found: _Findings = {risk.finding: None for risk in risks if risk.evidence is RiskEvidence.NONE}
        shown = await self._shown_by_values([risk for risk in risks if risk.evidence is RiskEvidence.VALUE])
        shown += await self._shown_by_absence([risk for risk in risks if risk.evidence is RiskEvidence.ABSENCE])
        return found | {finding: key for finding, key in shown if finding}

    async def _shown_by_values(self, risks: list[SchemaRisk]) -> _Shown:
        """Each risk that a stored value confirms, with the first such key."""
        shown: _Shown = []
        # These are the risks that no value has shown yet, by their field. `values` looks at this same dict as it goes,
        # and so skips the rest of a table once we have deleted its field.
        waiting: dict[str, list[SchemaRisk]] = {}
        for risk in risks:
            waiting.setdefault(risk.field, []).append(risk)
        if not waiting:
            return shown
        async for key, path, value in self._store.values(waiting):
            # A key in the state "errors" holds why a job has failed, and no value of the field's type.
            if path.field not in waiting or path.state == "errors":
                continue
            for risk in [*waiting[path.field]]:
                if risk.is_shown_by and risk.is_shown_by(path.row if path.is_row else None, value):
                    shown.append((risk.confirmed([value]), key))
                    waiting[path.field].remove(risk)
            if not waiting[path.field]:
                del waiting[path.field]
            if not waiting:
                break
        return shown

    async def _shown_by_absence(self, risks: list[SchemaRisk]) -> _Shown:
        """Return each risk whose plain field some instance has not stored, with the first such instance's prefix.

        Such an instance reads the field's default, and so is harmed if that changes.
        """
        shown = []
        instances = await self._store.instances() if risks else []
        for risk in risks:
            for batch in batches(instances, PAGE_ROWS):
                # Each range holds only the field's own key, so its count is 0 or 1.
                spans = [(folder + risk.field, f"{folder}{risk.field}\0") for folder in batch]
                counts = await self._store.count(spans)
                if 0 in counts:
                    shown.append((risk.confirmed(), batch[counts.index(0)]))
                    break
        return shown


def _registry_in(lists: list[Row]) -> Registry:
    """Join the lists into one registry. The list that this client writes goes last, so its entries count as later."""
    return Registry.decode(*(value for value, _ in reversed(lists)))
