"""Vivaldi network coordinates, which estimate the round-trip time between any two members.

The algorithm is from Dabek et al., "Vivaldi", SIGCOMM 2004. The constants and formulas are those of Serf's coordinate
package, which has four additions. A height models the link from a host into the network. An adjustment term follows Lee
et al., "On Suitability of Euclidean Embedding". A median filter ignores single late answers, and a pull towards the
origin prevents drift (Ledlie et al., "Network Coordinates in the Wild").

All lengths are in seconds. Coordinates are not kept across a restart, because an outdated coordinate would pull other
members the wrong way. A peer's coordinate is checked before it is used, so that it cannot be NaN or huge. If the result
is still invalid, this server resets its coordinate to the origin.

Each server has a point in space, and the distance between two points estimates the round trip. Every answer to a probe
carries the other member's coordinate. `Coordinates.observe` then moves this server's point away from that member if the
measured round trip is longer than the distance, and towards it if it is shorter.
"""

import struct
from collections import deque
from math import dist, isfinite, sqrt
from typing import TYPE_CHECKING, Final

from msgspec import Struct

if TYPE_CHECKING:
    from random import Random

DIMENSIONS: Final = 8
ERROR_MAX: Final = 1.5
CE: Final = 0.25
"""How far one sample can change the error estimate (c_e in the paper)."""
CC: Final = 0.25
"""The largest share of a wrong distance that one sample corrects (c_c in the paper)."""
ADJUSTMENT_WINDOW: Final = 20
HEIGHT_MIN_S: Final = 10e-6
LATENCY_FILTER: Final = 3
"""How many round trips to one member the median filter looks at."""
GRAVITY_RHO_S: Final = 150.0
"""The pull towards the origin is the square of the distance divided by this."""
RTT_MAX_S: Final = 10.0
EXTENT_MAX_S: Final = 10 * RTT_MAX_S
"""The bound on each component of a valid coordinate, since round trips above RTT_MAX_S are ignored."""
_NEAR_S: Final = 1e-6
_WIRE: Final = struct.Struct(f"<{DIMENSIONS + 3}f")

Vector = tuple[float, ...]


class Coordinate(Struct, frozen=True, gc=False):
    """A Vivaldi coordinate.  gc=False because each reply creates three.

    error: how far off its estimates are, as a share of the round trip; ERROR_MAX before any sample.
    """

    vector: Vector = (0.0,) * DIMENSIONS
    error: float = ERROR_MAX
    adjustment: float = 0.0
    height: float = HEIGHT_MIN_S

    @property
    def is_sound(self) -> bool:
        # Every comparison with NaN is false, so NaN fails these tests. `min` and `max` can skip a NaN in the vector,
        # which is why its sum is checked too.
        fits = (
            abs(self.adjustment) <= EXTENT_MAX_S and 0 <= self.error <= ERROR_MAX and 0 <= self.height <= EXTENT_MAX_S
        )
        vector = self.vector
        return fits and isfinite(sum(vector)) and -EXTENT_MAX_S <= min(vector) <= max(vector) <= EXTENT_MAX_S

    def raw_distance_s(self, other: Coordinate) -> float:
        return dist(self.vector, other.vector) + self.height + other.height

    def distance_s(self, other: Coordinate) -> float:
        """The estimated round trip."""
        raw_s = self.raw_distance_s(other)
        adjusted_s = raw_s + self.adjustment + other.adjustment
        return adjusted_s if adjusted_s > 0 else raw_s


ORIGIN: Final = Coordinate()


def pack(coordinate: Coordinate) -> bytes:
    """Encode the coordinate in 44 bytes.  Single precision is accurate to a millionth of a round trip."""
    return _WIRE.pack(*coordinate.vector, coordinate.error, coordinate.adjustment, coordinate.height)


def unpack(data: bytes) -> Coordinate | None:
    """Decode the coordinate in a message; None if it is malformed or out of range."""
    if len(data) != _WIRE.size:
        return None
    *vector, error, adjustment, height = _WIRE.unpack(data)
    coordinate = Coordinate(tuple(vector), error, adjustment, height)
    return coordinate if coordinate.is_sound else None


class Coordinates:
    """This server's coordinate, and the other members' coordinates and RTT samples by id."""

    def __init__(self, rng: Random) -> None:
        self.own = ORIGIN
        self.resets = 0
        self._rng = rng
        # There may be thousands of members, so their coordinates stay packed, and only a few round trips are kept.
        self._known: dict[str, bytes] = {}
        self._round_trips: dict[str, tuple[float, ...]] = {}
        self._misses: deque[float] = deque([0.0] * ADJUSTMENT_WINDOW, maxlen=ADJUSTMENT_WINDOW)
        """By how much the latest round trips have exceeded their estimates."""

    def of(self, member_id: str) -> Coordinate | None:
        return unpack(self._known.get(member_id, b""))

    def forget(self, member_id: str) -> None:
        self._known.pop(member_id, None)
        self._round_trips.pop(member_id, None)

    def observe(self, member_id: str, data: bytes, rtt_s: float) -> bool:
        """Update from a member's coordinate and RTT.  Returns False, and changes nothing, if they are invalid."""
        other = unpack(data)
        if other is None or not 0 <= rtt_s <= RTT_MAX_S:
            return False
        self._known[member_id] = data
        rtt_s = self._filtered_s(member_id, rtt_s)
        coordinate = self._apply_gravity(self._adjusted(self._vivaldi_step(other, rtt_s), other, rtt_s))
        if coordinate.is_sound:
            self.own = coordinate
        else:
            self.resets += 1
            self.own = ORIGIN
        return True

    def _filtered_s(self, member_id: str, rtt_s: float) -> float:
        """The median of the latest RTT samples, which filters out a single late ack."""
        samples = (*self._round_trips.get(member_id, ())[1 - LATENCY_FILTER :], rtt_s)
        self._round_trips[member_id] = samples
        return sorted(samples)[len(samples) // 2]

    def _vivaldi_step(self, other: Coordinate, rtt_s: float) -> Coordinate:
        """One Vivaldi step.  The higher this server's error estimate, the further its coordinate moves."""
        own = self.own
        rtt_s = max(rtt_s, _NEAR_S)
        distance_s = own.distance_s(other)
        weight = own.error / max(own.error + other.error, _NEAR_S)
        wrongness = abs(distance_s - rtt_s) / rtt_s
        error = min(ERROR_MAX, CE * weight * wrongness + own.error * (1 - CE * weight))
        return self._apply_force(own, other, CC * weight * (rtt_s - distance_s), error)

    def _adjusted(self, coordinate: Coordinate, other: Coordinate, rtt_s: float) -> Coordinate:
        """Update the adjustment term: half the mean error of recent estimates, which no Euclidean model captures."""
        self._misses.append(rtt_s - coordinate.raw_distance_s(other))
        adjustment = sum(self._misses) / (2 * ADJUSTMENT_WINDOW)
        return Coordinate(coordinate.vector, coordinate.error, adjustment, coordinate.height)

    def _apply_gravity(self, coordinate: Coordinate) -> Coordinate:
        """Apply gravity towards the origin, without which all coordinates drift away together."""
        return self._apply_force(
            coordinate, ORIGIN, -((ORIGIN.distance_s(coordinate) / GRAVITY_RHO_S) ** 2), coordinate.error
        )

    def _apply_force(self, coordinate: Coordinate, other: Coordinate, force_s: float, error: float) -> Coordinate:
        """The coordinate pushed away from another one, or pulled towards it by a negative force."""
        apart_s = dist(coordinate.vector, other.vector)
        if apart_s > _NEAR_S:
            share = force_s / apart_s
            vector = tuple(
                [mine + (mine - its) * share for mine, its in zip(coordinate.vector, other.vector, strict=True)]
            )
            height = max(HEIGHT_MIN_S, coordinate.height + (coordinate.height + other.height) * share)
        else:
            away = self._random_direction()
            vector = tuple([mine + along * force_s for mine, along in zip(coordinate.vector, away, strict=True)])
            height = coordinate.height
        return Coordinate(vector, error, coordinate.adjustment, height)

    def _random_direction(self) -> Vector:
        parts = [self._rng.random() - 0.5 for _ in range(DIMENSIONS)]
        length = sqrt(sum(part * part for part in parts))
        return tuple(part / length for part in parts) if length > _NEAR_S else (1.0, *(0.0,) * (DIMENSIONS - 1))
