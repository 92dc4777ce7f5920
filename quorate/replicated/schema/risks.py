"""`SchemaRisk`: a harm that a changed class may do, and what the store must hold for that harm to be real.

If `email: str | None` becomes `email: str`, the risk's finding is that "users.email cannot read old rows". That is true
only if some row has None there. So the risk also has a predicate, which the caller tries on the rows of `users`, and
the finding counts only once a row confirms it. A change therefore passes when the rows have been prepared for it.
"""

from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import NamedTuple

from quorate.replicated.schema.findings import SchemaFinding
from quorate.replicated.schema.row_predicates import RowPredicate


class RiskEvidence(Enum):
    """What the store must have for a risk to count."""

    NONE = auto()
    """The risk counts whatever is stored, like that of a field which seems to have been renamed."""
    VALUE = auto()
    """Some value of the risk's `field` passes its test `is_shown_by`, like a row that the new type cannot read."""
    ABSENCE = auto()
    """Some instance has not stored the risk's `field`, and so would read a changed default."""


class SchemaRisk(NamedTuple):
    """A finding, and what confirms it."""

    finding: SchemaFinding
    field: str
    """The field of the class whose values decide."""
    is_shown_by: RowPredicate | None = None
    """Whether a stored value confirms the finding. Only a risk with `RiskEvidence.VALUE` has such a test."""
    ask_factory: Callable[[], SchemaFinding | None] | None = None
    """Gives the real finding once a row has shown that a default factory matters, or None if that does no harm."""
    is_certain: bool = False
    """Whether the finding counts without any confirmation."""
    fields_in: Callable[[bytes], list[str]] | None = None
    """For a finding about a whole table, this gives the paths of the fields that are affected in a row."""

    @property
    def evidence(self) -> RiskEvidence:
        """Which of the three kinds of risk this is."""
        if self.is_certain:
            return RiskEvidence.NONE
        return RiskEvidence.VALUE if self.is_shown_by else RiskEvidence.ABSENCE

    def confirmed(self, rows: Iterable[bytes] = ()) -> SchemaFinding | None:
        """What to report now that these rows, or the lack of a value, have shown the risk."""
        if self.fields_in and (paths := sorted({path for row in rows for path in self.fields_in(row)})):
            change = self.finding.shown_as or self.finding.change
            return self.finding._replace(shown_as=f"{change}, at {', '.join(paths)}")
        return self.ask_factory() if self.ask_factory else self.finding
