"""The rules for defaults. A row that lacks a field reads its default, so a changed default changes that row.

If `role: str = "user"` becomes `role: str = "admin"`, the row {"name": "Ann"} turns into an admin. So each rule yields
a risk that counts only if some row lacks the field. A default factory may be slow or have side effects, so a risk with
`ask_factory` puts off its call until such a row is found. There are four cases:

    the last release has recorded    the class has        we compare
    a value                          a value              the two values
    a value                          a factory            that value with the factory's
    only a digest of a factory       either               that digest with the class's, if it has one
    nothing, as the field is new     a factory            the factory's values with each other

The text of a finding's `change` is hashed into the id that users have in `accept=`, so it must never be reworded.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from quorate.replicated.encoding.values import to_json
from quorate.replicated.schema.default_values import COMPUTED, SHORT_DIGEST, has_digests, redacted
from quorate.replicated.schema.field_pairs import ShapeField
from quorate.replicated.schema.findings import Harm, SchemaFinding
from quorate.replicated.schema.new_release import NewRelease
from quorate.replicated.schema.record_defaults import takes_other_fields
from quorate.replicated.schema.risks import SchemaRisk
from quorate.replicated.schema.row_predicates import RowPredicate
from quorate.replicated.schema.validators import OR_PYTHON


def changed_default_risks(release: NewRelease) -> Iterator[SchemaRisk]:
    """`role: str = "user"` becomes `role: str = Role.ADMIN.value`, and a row from before that field lacks it.

    Only a row that lacks the field reads the default, so only such a row confirms the risk.
    """
    for old, new in release.common_fields(release.last):
        # COMPUTED is recorded for a default that differs at each call or start, and so cannot be compared.
        if new.name not in release.declared.defaults or release.last.facts.defaults.get(old.name) == COMPUTED:
            continue
        # A plain field of the class has no row until it is assigned. So its risk gets no predicate, which means
        # that an instance without that row confirms it.
        lacks = release.predicates(new.path).lacks_field if new.record else None
        if old.name in release.last.facts.defaults:
            yield from _compare_default_values(release, old, new, lacks)
        else:
            yield from _compare_factories(release, old, new, lacks)


def environment_risks(release: NewRelease) -> Iterator[SchemaRisk]:
    """A record has `currency: str = os.environ["CURRENCY"]`, and the same release starts with another value."""
    for old, new in release.common_fields(release.last):
        before = release.last.facts.defaults.get(old.name, COMPUTED)
        is_compared = new.record and before != COMPUTED and new.name in release.declared.defaults
        if is_compared and (finding := _default_finding(release, before, new)):
            # 0.12.0 called no factory at a restart, so its value may be outdated. This start records the present one.
            if not release.last.details and new.name in release.declared.defaults.factories:
                continue
            finding = finding._replace(shown_as=f"{finding.shown_as} since this release last started")
            yield SchemaRisk(finding, new.field, release.predicates(new.path).lacks_field)


def filled_field_risks(release: NewRelease) -> Iterator[SchemaRisk]:
    """`self.fee = self.fee or 100` is edited or removed, and a row from before that field lacks it."""
    for old, new in release.common_fields(release.last):
        if new.record and (release.has_edited_filler(old, new) or _may_have_lost_filler(release, old, new)):
            change = "the code that fills it in has changed, and a row lacks it"
            advice = _advice_for_default(release, new, keep="the old code")
            finding = SchemaFinding(new.path, Harm.MEANING, change, advice, is_of_default=True)
            yield SchemaRisk(finding, new.field, release.predicates(new.path).lacks_field)


def _may_have_lost_filler(release: NewRelease, old: ShapeField, new: ShapeField) -> bool:
    """For a last release of 0.12.0, whether its validators are gone, or a factory of the other fields has changed."""
    last, own = release.last, release.own
    if last.details or not release.is_same_class:
        return False
    factory = release.declared.defaults.factories.get(new.name)
    if factory and takes_other_fields(factory) and last.facts.defaults.get(old.name) == COMPUTED:
        return not own.has_same_code(new.name, last, old.name)
    return new.field in last.validators and new.field not in own.validators


def _compare_default_values(
    release: NewRelease, old: ShapeField, new: ShapeField, lacks: RowPredicate | None
) -> Iterator[SchemaRisk]:
    """Yield a risk if the default is not the value that the last release has recorded, or may not be."""
    before, old_factories = release.last.facts.defaults[old.name], release.last.facts.factories
    has_become_factory = new.name in release.declared.defaults.factories and old.name not in old_factories
    if has_become_factory:
        # A factory may be slow or have side effects, so it is called only after a row has shown that it lacks the
        # field. Until then, COMPUTED stands in for its value.
        ask_factory = partial(_default_finding, release, before, new)
        yield SchemaRisk(_new_default(release, before, COMPUTED, new), new.field, lacks, ask_factory)
    elif finding := _default_finding(release, before, new):
        yield SchemaRisk(finding, new.field, lacks)


def _compare_factories(
    release: NewRelease, old: ShapeField, new: ShapeField, lacks: RowPredicate | None
) -> Iterator[SchemaRisk]:
    """Yield a risk if the last release had a default factory, and its fingerprint has changed.

    That release has recorded no value to compare, because no row was known to need one.
    """
    old_code = release.last.facts.factories.get(old.name)
    is_same_code = release.own.has_same_code(new.name, release.last, old.name)
    if old_code and not is_same_code and release.declared.defaults.known.get(new.name) != COMPUTED:
        advice = _advice_for_default(release, new)
        finding = SchemaFinding(new.path, Harm.MEANING, f"its default factory has changed{OR_PYTHON}", advice)
        yield SchemaRisk(finding, new.field, lacks)


def _default_finding(release: NewRelease, before: Any, side: ShapeField) -> SchemaFinding | None:
    """Return the finding if a default is no longer the recorded value `before`. This may call its factory."""
    defaults = release.declared.defaults
    # 0.11.0 sorted some lists before it recorded them, so their order does not count.
    is_sorted = release.is_last_of_old_quorate
    if defaults.is_still(side.name, before, has_records=side.has_records, is_sorted=is_sorted, is_dict=side.is_dict):
        return None
    return _new_default(release, before, defaults.value(side.name), side)


def _new_default(release: NewRelease, before: Any, after: Any, side: ShapeField) -> SchemaFinding:
    """Make the finding for a changed default.

    The finding has three texts:

    - `change` has only digests of the values. The id is made from it, because `check_shape` must give the same id,
      and its file keeps no values that may be secrets.
    - `shown_as` goes into the message. It shows the values, except those that may be secrets.
    - `former_change` has the plain values. 0.11.0 made the id from that text, so that id is accepted too.
    """

    def change(is_public: Callable[[Any], bool]) -> str:
        old, new = (to_json(redacted(tree, is_public, SHORT_DIGEST)).decode() for tree in (before, after))
        return f"its default {old} became {new}"

    is_public = release.declared.defaults.is_public
    plain = f"its default {to_json(before).decode():.80} became {to_json(after).decode():.80}"
    is_secret = has_digests(redacted(after, is_public, SHORT_DIGEST))
    shown = change(is_public) if is_secret else plain
    return SchemaFinding(
        side.path,
        Harm.MEANING,
        change=change(is_public=lambda _: False),
        advice=_advice_for_default(release, side),
        former_change=plain,
        shown_as=shown,
        is_of_default=True,
    )


def _advice_for_default(release: NewRelease, side: ShapeField, keep: str = "the old default") -> str:
    """The advice for a default that rows still read."""
    kind = release.shape.fields[side.field].kind
    config = getattr(release.declared.records.get(side.record), "__struct_config__", None)
    if_varying = f"If it is meant to differ between machines or deploys, accept {side.path}:varies"
    if config and config.omit_defaults:
        return f"keep {keep}, because omit_defaults never stores it. {if_varying}"
    if kind == "Table":
        advice = "until change_rows(..., name=None) has stored it in all rows"
    elif kind == "Queue":
        advice = "until the jobs without this field are done, including the failed ones"
    elif kind == "Topic":
        advice = "until the messages without this field have expired"
    elif side.record:
        advice = f"until a command has stored it in {side.field} in each instance"
    else:
        advice = "until a command has assigned the field in each instance"
    return f"keep {keep} {advice}. {if_varying}"


def new_factory_risks(release: NewRelease) -> Iterator[SchemaRisk]:
    """`token: UUID = field(default_factory=uuid4)` is new, and so no row has it.

    That does harm only if the factory's values vary. We call it to find that out once a row lacks the field.
    """
    for old, new in release.field_pairs:
        if not old.type and new.name in release.declared.defaults.factories:
            advice = "first ship it with the default None, and fill it in with change_rows"
            if release.shape.fields[new.field].kind != "Table":
                advice = "give it the default None, and pass its value when you make a new record"
            finding = SchemaFinding(new.path, Harm.MEANING, "each query would give an old row another default", advice)
            ask_factory = partial(_if_varying, release, finding, new)
            yield SchemaRisk(finding, new.field, release.predicates(new.path).lacks_field, ask_factory)


def _if_varying(release: NewRelease, finding: SchemaFinding, side: ShapeField) -> SchemaFinding | None:
    return finding if release.declared.defaults.varies_by_call(side.name) else None
