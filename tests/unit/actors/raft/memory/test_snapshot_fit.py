"""Which snapshots are refused for their memory."""

import re
from types import SimpleNamespace

import pytest

from actors.raft.memory import snapshot_fit
from actors.raft.memory.snapshot_fit import SnapshotTooLargeError, while_they_fit
from transport.system.memory import MemoryUse

MIB = 1 << 20
CHUNK = bytes(MIB // 4)


@pytest.fixture
def load(monkeypatch):
    """Loads a snapshot whose MiBs take these MiBs of memory each. Fails where the kernel would kill."""

    def run(costs, limit, *, before=50, swap=0):
        memory = SimpleNamespace(used=before * MIB)
        monkeypatch.setattr(snapshot_fit, "memory_use", lambda: MemoryUse(memory.used, limit * MIB))
        monkeypatch.setattr(snapshot_fit, "anonymous_bytes", lambda: memory.used)
        monkeypatch.setattr(snapshot_fit, "free_swap_bytes", lambda: swap * MIB)
        for number, chunk in enumerate(while_they_fit([CHUNK] * 4 * len(costs), len(costs) * MIB)):
            memory.used += int(costs[number // 4] * len(chunk))
            assert memory.used <= (limit + swap) * MIB, "it was killed"

    return run


@pytest.mark.parametrize("costs", [[1] * 200, [5] * 30, [0.2] * 1000, [0.1] * 800 + [1] * 400], ids=len)
def test_the_limit_that_a_refusal_names_is_enough(load, costs):
    with pytest.raises(SnapshotTooLargeError, match=r"limit of 128\.0 MiB is used up") as refusal:
        load(costs, 128)
    load(costs, int(re.search(r"at least (\d+) MiB", str(refusal.value))[1]))


def test_a_snapshot_that_shrinks_in_memory_only_causes_a_warning(load, caplog):
    load([0.2] * 300, 128)
    assert "may not fit under the memory limit of 128.0 MiB" in caplog.text


def test_a_snapshot_that_just_fits_is_loaded(load, caplog):
    load([1] * 77, 128)
    assert not caplog.text


def test_swap_counts_as_room(load):
    load([1] * 200, 128, swap=200)


def test_a_small_store_is_not_refused_for_what_other_programs_take(monkeypatch):
    monkeypatch.setattr(snapshot_fit, "memory_use", lambda: MemoryUse(8192 * MIB, 8192 * MIB, is_machine=True))
    monkeypatch.setattr(snapshot_fit, "anonymous_bytes", iter(range(0, 64 * MIB, len(CHUNK))).__next__)
    monkeypatch.setattr(snapshot_fit, "free_swap_bytes", int)
    assert len([*while_they_fit([CHUNK] * 8, 2 * MIB)]) == 8
