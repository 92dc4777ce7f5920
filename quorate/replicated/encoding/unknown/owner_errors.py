"""The error for unknown fields whose owner is unclear, and the parts of its messages.

field_owners.py and item_pairing.py raise it deep inside a value, where they do not know the row. `OwnerSearch.plan`
catches it, and raises the TypeError that names the row and refuses the command.
"""

from typing import Any

from quorate.replicated.encoding.unknown.decoded_parts import DecodedPart

ADVICE_FOR_COPIES = "change that record in place, or use separate commands to remove, move and replace records"
ADVICE_FOR_WHOLE_ROWS = (
    "read the row and change it in place within the command, or `del` the row first if you want to drop those fields"
)
ADVICE_FOR_CONVERSIONS = (
    "if a validator converts an old field, let it always remove that field from its input, and use the value only if "
    "the new field is missing; once no release with the old field can run, you may add it to dropped= instead"
)


class AmbiguousOwnerError(Exception):
    """We cannot tell which record some unknown fields belong to. The text says why, and what to do."""


def field_list(part: DecodedPart) -> str:
    """A record's unknown fields, for a message. Those of an array have no names."""
    if not isinstance(part.stored, dict):
        return "further fields"
    return f"{', '.join(map(repr, part.heritable_fields() or part.fields)):.80}"


def why_opaque(value: Any) -> str:
    """The reason for refusing a value whose unknown fields we cannot assign to its records."""
    return (
        f"the stored form of a {type(value).__name__} does not show which record each field belongs to; leave the "
        "value unchanged, or run this command with a release that knows those fields"
    )
