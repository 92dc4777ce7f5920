"""`check` and `restore --at` with a target, where no cluster is needed."""

import json

import pytest
from click.testing import CliRunner

from actors.edge.backups.lease import NAME, OwnershipLease
from commands.backups.locations import state_at
from commands.backups.moment import moment_of
from commands.check import check
from storage.backup.chain import moment_text
from storage.backup.file_format import BackupError
from storage.backup.folder_target import FolderTarget
from tests.support.shipped import START, Shipped


@pytest.mark.parametrize(
    "text",
    [
        "2023-11-14T22:13:20Z",
        "2023-11-14 22:13:20 utc",
        "2023-11-14 23:13:20,000 +0100",
        "2023-11-14 17:13:20-05",
        "2023-11-14 23:13:20 Europe/Berlin",
        "20231114T221320Z",
        "Tue 2023-11-14 22:13:20 UTC",
        "Tue 2023-11-14 23:13:20 +01",
        "2023-11-14-22:13:20 UTC",
        "14 Nov 2023 18:43:20 -03:30",
        "14 Nov 2023 23:13:20 +1",
        "14 Nov 2023 18:43:20 -3:30",
        "14 Nov 2023 22:13:20.000 UTC",
        "14 Nov 2023 17:13:20,000 -0500",
        "2023-Nov-14 22:13:20 UTC",
        "2023-Nov-14 17:13:20 -05",
        "20231114-221320Z",
        "Tue Nov 14 22:13:20 UTC 2023",
        "Tue Nov 14 10:13:20 PM UTC 2023",
        "Tue 14 Nov 22:13:20 UTC 2023",
        "Tue 14 Nov 22:13:20 Z 2023",
        "Tue 14 Nov 2023 10:13:20 PM UTC",
        "Tuesday 14 November 2023 10:13:20 PM UTC",
        "Tue Nov 14 23:13:20 2023 +0100",
        "2023-11-14 22:13:20.000000000 +0000 UTC",
        "2023-11-14 23:13:20+01:00 Europe/Berlin",
        "Tue, 14 Nov 2023 22:13:20 GMT",
        "14/Nov/2023:23:13:20 +0100",
        "14 November 2023 23:13:20 Europe/Berlin",
        "Nov 14, 2023 at 5:13:20 pm -0500",
        "22:13:20 UTC",
        "yesterday 23:13:20 +01:00",
        "today at 7:13:20 +09:00",
        "@1700000000",
        "60min ago",
        " 60 minutes  AGO",
        "an hour ago",
        "59m 60s ago",
    ],
)
def test_a_time_is_understood_as_people_write_it(text):
    assert moment_of(text, START + 3600) == START


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("2023-11-14 22:13", "no time zone"),
        ("2023-11-14", "no time zone"),
        ("2023-11-14 23:13 UTC", "in the future"),
        ("2023-10-29 02:30 Europe/Berlin", "clocks in that zone were changed"),
        ("2023-10-29 02:30 Europe/Nowhere", "does not know"),
        ("2023-11-14 14:05 -10 UTC", "disagree"),
        *((text, "a period") for text in ("14 Nov 2023 10:13-10:20", "9:00-11", "2023-11-14 10:13:00-10:20:00")),
        ("14 Nov 2023 9:00am-11", "a period"),
        ("Tue Nov 13 22:13:20 UTC 2023", "is a Monday"),
        ("Di 14. Nov 22:13:20 UTC 2023", "date -Iseconds"),
        *((f"2023-11-14 {clock} UTC", "not a time") for clock in ("14.05", "14,05", "14-05", "14:05.30", "+01:00")),
        *((text, "not a time") for text in ("2023-11-14 14-05", "14:05.30 UTC", "14:05+01:90")),
        ("Tue Nov 14 22:13:20 2023", "no time zone"),
        ("29 Oct 2023 02:30 Europe/Berlin", "clocks in that zone were changed"),
        *((f"14 Nov 2023 10:00 {zone}", "not a time") for zone in ("CST", "CET", "GMT+1", "UTC +0100", "A", "+2500")),
        *(
            (f"{day} 10:00 UTC", "not a time")
            for day in ("01/02/2023", "14 Nov 23", "Nov 2023", "Tue Nov 2023", "14 Nov")
        ),
        *((f"14 Nov 2023 {clock} UTC", "not a time") for clock in ("14.05", "14:05.30", "10:00 11:00", "13:00 AM")),
        ("Mon 2023-11-14 22:13:00 UTC", "is a Tuesday"),
        *((f"{day} 02:13 UTC", "not a time") for day in ("14/15 Nov 2023", "14-15 Nov 2023", "14 Nov 0023")),
        *((f"14 Nov 2023 02:13 {offset}", "not a time") for offset in ("+0190", "+01:00:30", "+130", "+01 30")),
        *((text, "not a time") for text in ("2023-11-14 -0500 UTC", "Di 2023-11-14 22:13 UTC")),
        ("2 months ago", "unit"),
        ("99999999d ago", "before 1970"),
        *((text, "not a time") for text in ("", "10min", "10 ago", "nan ago", "-5s ago", "2023-11-14 10:00 CST")),
    ],
)
def test_a_time_that_could_mean_another_moment_is_refused(text, why):
    with pytest.raises(ValueError, match=why):
        moment_of(text, START)


@pytest.fixture
def log(tmp_path):
    """Bases at the seconds 0 and 3, and a write at each second up to 6."""
    log = Shipped(tmp_path)
    for number in range(6):
        if number % 3 == 0:
            log.base()
        log.write(a=str(number))
    (tmp_path / NAME).write_bytes(OwnershipLease("first", 1, (), (), "", shipped=6).encode())
    return log


def checked(log):
    """The spans in seconds, and the findings."""
    result = CliRunner().invoke(check, [str(log.folder), "--format", "json"])
    report = json.loads(result.stdout)
    assert result.exit_code == bool(report["findings"])
    return [(one["begin"] - START, one["end"] - START) for one in report["spans"]], report["findings"]


def test_check_shows_one_span_across_bases_merges_and_takeovers(log):
    log.merge(1, 5)
    log.take_over("heir")
    log.base()
    log.now += 1
    log.base()
    assert checked(log) == ([(0, 8)], [])


def test_check_shows_the_hole_between_a_gap_and_its_base(log):
    log.frame({}, kind="break")
    assert "no later backup continues" in CliRunner().invoke(check, [str(log.folder)]).stdout
    log.write(a="x")
    log.base()
    log.write(a="y")
    assert checked(log) == ([(0, 6), (8, 9)], [])


def test_check_names_each_damage_and_a_missing_end(log):
    log.path(2).write_bytes(log.path(2).read_bytes()[:-1])
    log.path(6).unlink()
    findings = ["log/000000000002 is damaged (it was cut off)", "log/000000000006 is missing"]
    assert checked(log) == ([(0, 1), (3, 5)], findings)


def test_only_an_old_base_may_have_outlived_its_log(log):
    for number in (1, 2, 3):
        log.path(number).unlink()
    assert checked(log) == ([(0, 0), (3, 6)], [])
    log.path(4).unlink()
    assert checked(log) == ([(0, 0), (3, 3)], ["log/000000000004 is missing"])


@pytest.mark.parametrize(("at", "why", "found"), [(None, "6 is missing", 5), (START - 1, "do not go back that far", 1)])
def test_a_refused_restore_names_a_time_that_works(log, capsys, at, why, found):
    log.path(6).unlink()
    with pytest.raises(BackupError, match=why) as raised, state_at(FolderTarget(log.folder), at):
        pass
    advised = str(raised.value).partition("--at ")[2].split()[0]
    with state_at(FolderTarget(log.folder), moment_of(advised, log.now)):
        assert f"found the state of {moment_text(START + found)}" in capsys.readouterr().err
