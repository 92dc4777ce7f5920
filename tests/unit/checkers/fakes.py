"""A clock for the recorders of histories."""

from __future__ import annotations


class Clock:
    """One second later each time it is asked."""

    def __init__(self) -> None:
        self.now_s = 0.0

    def __call__(self) -> float:
        self.now_s += 1.0
        return self.now_s
