"""The warnings of a container last as long as their cause, and do not fill the log."""

import pytest

from actors.server.container import ContainerWatch
from transport.system.memory import MemoryUse

LIMITS = "transport.system.memory._limits"


def test_memory_is_logged_when_near_and_when_grave_and_again_after_it_has_cleared(caplog, monkeypatch):
    used = [79, 80, 78, 81, 95, 90, 96, 74, 79, 80]
    watch = ContainerWatch(lambda: "")
    shown, logged = [], []
    for mib in used:
        monkeypatch.setattr(LIMITS, lambda _, mib=mib: [MemoryUse(0, 1 << 20), MemoryUse(mib << 20, 100 << 20)])
        caplog.clear()
        watch.look()
        shown += [mib for line in watch.warnings() if f"{mib} of 100 MiB" in line]
        logged += [mib for record in caplog.records if record.levelname == "WARNING"]

    assert shown == [80, 78, 81, 95, 90, 96, 80]
    assert logged == [80, 95, 80]


def test_a_shell_is_logged_once_and_its_late_trap_ends_the_warning(caplog, monkeypatch):
    monkeypatch.setattr(LIMITS, lambda _: [])
    watch = ContainerWatch(iter(["sh", "sh", ""]).__next__)
    for count in (1, 1, 0):
        watch.look()
        assert len(watch.warnings()) == count
    assert len(caplog.records) == 1


@pytest.mark.parametrize(("own_mib", "warnings"), [(60, 0), (400, 1)])
def test_a_full_machine_is_a_warning_only_if_this_server_has_much_of_it(monkeypatch, own_mib, warnings):
    monkeypatch.setattr("actors.server.container.resident_bytes", lambda: own_mib << 20)
    monkeypatch.setattr("transport.system.memory.anonymous_bytes", lambda: own_mib << 20)
    monkeypatch.setattr(LIMITS, lambda _: [MemoryUse(950 << 20, 1000 << 20, is_machine=True)])
    watch = ContainerWatch(lambda: "")

    watch.look()

    assert len(watch.warnings()) == warnings
    assert watch.memory.used - watch.others_bytes == own_mib << 20
