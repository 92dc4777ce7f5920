"""Which backup is the latest, which are pruned, and when a new leader makes the next."""

import pytest

from actors.edge.backups.schedule import first_wait_s
from storage.backup.catalog import backups_in, name_of, next_number, surplus
from storage.backup.file_format import Head
from storage.backup.target import Entry


def name(number, cluster="aaaaaaaa", made_at=1000, **marks):
    """As a server names a backup, or with number 0 the command."""
    return name_of(Head(1, cluster, made_at, "", **marks), number, "d1")


def listed(*names):
    """The backups among these files."""
    return backups_in(Entry(one, 1, 0) for one in names)


def test_the_number_orders_backups_whatever_the_clocks_say():
    """Of two with one number the final one is later."""
    names = [name(0, made_at=9000), name(9, made_at=5000), name(10, "bbbbbbbb"), name(10, made_at=1, final=True)]
    names.append(name(10**8, made_at=0))
    assert [one.name for one in listed(*reversed(names))] == names
    assert next_number(listed(*names)) == 10**8 + 1


def test_pruning_spares_good_backups_and_the_files_of_others():
    """Backups in doubt push out only each other, and the predecessor's last one stays."""
    foreign = ["notes", name(1) + ".keep", "my-" + name(1), name(1).replace("19700101", "19709999"), name(0)]
    before = [name(1, "bbbbbbbb"), name(2, "bbbbbbbb", final=True)]
    good, in_doubt = [name(3), name(4), name(5)], [name(number, doubt="why") for number in (6, 7, 8)]
    pruned = surplus(listed(*foreign, *before, *good, *in_doubt), 2, "aaaaaaaa11")
    assert [one.name for one in pruned] == [before[0], good[0], in_doubt[0]]


@pytest.mark.parametrize(
    ("latest", "wait_s"),
    [
        (name(1, made_at=980), 40),
        (name(1, made_at=900), 0),
        (name(1, made_at=5000), 0),
        (name(1, made_at=980, final=True), 0),
        (name(1, "bbbbbbbb", 980), 0),
    ],
)
def test_a_new_leader_keeps_the_schedule(latest, wait_s):
    """Unless the latest backup is overdue, from the future, final, or another cluster's."""
    assert first_wait_s(listed(latest)[0], "aaaaaaaa11", 60, 1000) == wait_s
