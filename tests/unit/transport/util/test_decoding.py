"""MessagePack is measured without being decoded."""

import pytest
from msgspec.msgpack import Ext, encode

from transport.util.decoding import array_length, count_values


@pytest.mark.parametrize("length", [0, 15, 16, 65_536])
def test_the_first_bytes_give_the_length_of_an_array(length):
    """Arrays have three encodings, by their length."""
    assert array_length(encode([0] * length)[:5]) == length
    assert array_length(encode("x" * length)) is None


def test_values_of_every_type_are_counted():
    """The list behind each value is found only if the value was skipped exactly."""
    sizes = (0, 1, 2, 3, 4, 8, 16, 40, 300, 70_000)
    numbers = [sign * 0x91 << shift for sign in (1, -1) for shift in (0, 8, 16, 40)]
    strings = [one for n in sizes for one in ("\x91" * n, b"\x91" * n, Ext(1, b"\x91" * n))]
    for value in (None, True, -1, -111, 1.5, *numbers, *strings):
        assert count_values(encode([value, [1, 2, 3]]), 100) == 6
    for size in sizes:
        assert count_values(encode([[0] * size, dict.fromkeys(range(size)), [1]]), 1 << 20) == 5 + 3 * size
