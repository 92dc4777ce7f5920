"""The warnings of a container last as long as their cause, and do not fill the log."""

from actors.server.container import ContainerWatch
from transport.system.memory import MemoryUse


def test_memory_is_logged_when_near_and_when_grave_and_again_after_it_has_cleared(caplog):
    used = [79, 80, 78, 81, 95, 90, 96, 74, 79, 80]
    watch = ContainerWatch(lambda: "", (MemoryUse(mib << 20, 100 << 20) for mib in used).__next__)
    shown, logged = [], []
    for mib in used:
        caplog.clear()
        watch.look()
        shown += [mib for line in watch.warnings() if f"{mib} of 100 MiB" in line]
        logged += [mib for record in caplog.records if record.levelname == "WARNING"]

    assert shown == [80, 78, 81, 95, 90, 96, 80]
    assert logged == [80, 95, 80]


def test_a_shell_is_logged_once_and_its_late_trap_ends_the_warning(caplog):
    watch = ContainerWatch(iter(["sh", "sh", ""]).__next__, lambda: None)
    for count in (1, 1, 0):
        watch.look()
        assert len(watch.warnings()) == count
    assert len(caplog.records) == 1
