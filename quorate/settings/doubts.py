"""Warnings about values that are accepted, but may not mean what their author thinks.

Such a value is never refused, because a cluster that runs with it must still start after an upgrade.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final, NamedTuple

import click
from click.core import ParameterSource

from transport.util.text import shortened

_GROUPED: Final = re.compile(r"(?<![\d.])[1-9]\d{0,2}\.\d{3}(?![\d.])").search
"""A number such as 1.500, which is fifteen hundred in much of the world."""
_ONLY_M: Final = re.compile(r"([\d.]+)\s*m").fullmatch
_UNITS: Final = (("day", 86_400), ("hour", 3600), ("minute", 60))
_SIZE_USUAL_FROM: Final = 1 << 20


def doubts_of(ctx: click.Context) -> list[str]:
    """The warnings about the settings that a context has read.  A server logs them once its log is set up."""
    doubts: list[str] = ctx.meta.setdefault("quorate.doubts", [])
    return doubts


def report(doubt: str, value: object, param: click.Parameter | None, ctx: click.Context | None) -> None:
    """Warn about an option's value, unless `doubt` is empty."""
    if not doubt or param is None or ctx is None or ctx.resilient_parsing:
        return
    name = param.opts[0] if isinstance(param, click.Option) else "the argument"
    if ctx.get_parameter_source(str(param.name)) is ParameterSource.ENVIRONMENT:
        name = str(param.envvar)
    line = f"{name} {shortened(str(value))} {doubt}"
    # A server's stderr may have to be JSON, and its format is not known yet.
    if any(one.name == "log_format" for one in ctx.command.params):
        doubts_of(ctx).append(line)
    else:
        with suppress(OSError):
            click.echo(f"warning: {line}", err=True)  # noqa: TID251 - `shortened` has escaped the value


class Usual(NamedTuple):
    """Which durations are plausible for an option.  A value with a clear unit is always taken in silence."""

    from_s: float = 0
    """A lower number without a unit was probably meant in `meant_unit`.  0 is exempt, since it turns things off."""
    meant_unit: str = "d"
    ms_step: int = 0
    """A multiple of this without a unit, except for whole hours, was probably meant in milliseconds."""
    may_be_months: bool = False
    """Whether the option is for spans so long that 6m may mean six months."""


def doubt_of_duration(text: str, seconds: float, usual: Usual) -> str:
    """How a duration was read and what else it may mean; "" if it is clear."""
    text, read = text.strip(), f"is read as {_in_words(seconds)}"
    if grouped := _GROUPED(text):
        return f"{read}, {_about_the_point(grouped[0])}"
    if usual.may_be_months and seconds and (minutes := _ONLY_M(text)):
        days = 30 * float(minutes[1])
        return f"{read}, because m stands for minutes. Write {days:g}d if you mean months, or {minutes[1]}min"
    if not seconds or text[-1:].isalpha():
        return ""
    if seconds < usual.from_s:
        unit = usual.meant_unit
    elif usual.ms_step and not seconds % usual.ms_step and seconds % 3600:
        unit = "ms"
    else:
        return ""
    advice = f"Add the unit that you mean, as in {seconds:g}{unit} or {seconds:g}s"
    return f"{read}, because a number without a unit counts seconds. {advice}"


def doubt_of_size(text: str, size: int) -> str:
    """How a size was read and what else it may mean; "" if it is clear."""
    text, read = text.strip(), f"is read as {size:,} byte{'s' * (size != 1)}"
    if grouped := _GROUPED(text):
        return f"{read}, {_about_the_point(grouped[0])}"
    if 0 < size < _SIZE_USUAL_FROM and not text[-1:].isalpha():
        advice = f"Add the unit that you mean, as in {text}MiB or {text}B"
        return f"{read}, because a number without a unit counts bytes. {advice}"
    return ""


def _about_the_point(number: str) -> str:
    fraction = f"{float(number):g}" if number.endswith("0") else f"{number}0"
    return f"because the point begins a fraction. Write {number.replace('.', '')} for thousands, or else {fraction}"


def _in_words(seconds: float) -> str:
    unit, size = next(((unit, size) for unit, size in _UNITS if seconds >= size), ("second", 1))
    return f"{seconds / size:.4g} {unit}{'s' * (seconds != size)}"
