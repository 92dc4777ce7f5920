"""Spells the values of samples in the text of a finding."""

from __future__ import annotations

from typing import Any

from quorate.replicated.schema.samples.meanings import VARIES, member_names
from quorate.replicated.schema.samples.trees import ABSENT, text_of


def shown(*values: Any) -> str:
    """Spell values for a finding. Markers and members such as <ADMIN: 2> get no quotes, and long texts are cut."""
    texts = [value if value in (ABSENT, VARIES) or member_names(value) else text_of(value) for value in values]
    return " and ".join(text if len(text) <= 60 else f"{text[:20]}... ({len(text)} characters)" for text in texts)
