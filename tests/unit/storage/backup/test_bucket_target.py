"""A bucket on imitations of hosted services, and its own credentials.  tests/cluster runs servers on them."""

import os
from io import BytesIO

import pytest

from quorate.settings.environment import unknown_variables
from storage.backup import bucket_target
from storage.backup.target import LostRaceError, TargetError, open_target
from tests.support.imitated_bucket import SERVICES, error, imitated


@pytest.fixture
def service():
    """The default."""
    return "amazon"


@pytest.fixture
def bucket(service, monkeypatch):
    """With its own credentials, beside those of an application."""
    with imitated(service) as bucket:
        bucket.write_gap_s = 0
        for name in [name for name in os.environ if name.startswith(("AWS_", "GOOGLE_"))]:
            monkeypatch.delenv(name)
        others = {f"AWS_{name}": "theirs" for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN")}
        for name, value in (bucket.environment | others).items():
            monkeypatch.setenv(name, value)
        yield bucket


@pytest.fixture
def target(bucket):
    """Its target."""
    return open_target(bucket.url)


@pytest.mark.parametrize("service", ["amazon", "object-lock", "ceph", "r2", "google"])
async def test_only_the_present_version_is_replaced(bucket, target):
    """Also by a process whose first put is a late one."""
    first = await target.put("mark", b"1", replaces=None)
    second = await target.put("mark", b"2", replaces=first)
    for writer in target, open_target(bucket.url):
        for name, version in ("mark", first), ("mark", None), ("mark", '"0"'), ("absent", second), ("absent", '"0"'):
            with pytest.raises(LostRaceError):
                await writer.put(name, b"3", replaces=version)
    assert (await target.read("mark")).version == second
    bucket.requests.clear()
    await target.put("mark", b"4", replaces=second)
    assert len(bucket.requests) == 1


@pytest.mark.parametrize("foreign", ["app/saved//x", "app/saved/../x", "app/saved/./x"])
async def test_a_foreign_name_in_a_folder_hides_nothing(bucket, target, foreign):
    for name in ("a", "b", "z"):
        await target.put(name, b"1", replaces=None)
    bucket.objects[foreign] = bucket.objects["app/a"]

    assert [entry.name for entry in await target.entries()] == ["a", "b", "z"]
    assert [entry.name for entry in await target.entries(after="a")] == ["b", "z"]
    assert await target.read("missing") is None


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("service", SERVICES)
async def test_a_file_of_several_parts_is_stored_listed_and_deleted(target, monkeypatch):
    monkeypatch.setattr(bucket_target, "PART_BYTES", 1000)
    log, data = target.below("log"), os.urandom(3500)
    for name in "123":
        await log.upload(name, BytesIO(data))
    await log.download("1", back := BytesIO())
    assert back.read() == data
    await log.delete("absent", "2")
    assert [entry.name for entry in await log.entries(after="1")] == ["3"]


@pytest.mark.parametrize("service", ["r2"])
async def test_a_second_write_to_a_name_waits_for_its_turn(bucket, target):
    bucket.write_gap_s = 1
    first = await target.put("mark", b"1", replaces=None)
    await open_target(bucket.url).put("mark", b"2", replaces=first)
    assert (await target.read("mark")).data == b"2"


@pytest.mark.parametrize("service", ["backblaze"])
async def test_a_service_without_conditions_is_asked_for_them_once(bucket, target):
    await target.put("mark", b"1", replaces=None)
    bucket.requests.clear()
    await target.below("log").put("1", b"1", replaces=None)
    assert (len(bucket.requests), len(bucket.objects)) == (1, 2)


async def test_a_condition_that_has_worked_is_never_dropped(bucket, target):
    await target.put("mark", b"1", replaces=None)
    bucket.habits.add("rejects conditions")
    with pytest.raises(TargetError, match="NotImplemented"):
        await target.put("mark", b"2", replaces=None)
    assert (await target.read("mark")).data == b"1"


@pytest.mark.parametrize("token", ["", "own-token"])
async def test_the_bucket_gets_only_its_own_credentials(bucket, target, token, monkeypatch):
    monkeypatch.setenv("QUORATE_BUCKET_SESSION_TOKEN", token)
    monkeypatch.setenv("AWS_SKIP_SIGNATURE", "true")
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"{bucket.endpoint}/application")
    await target.put("mark", b"1", replaces=None)
    (sent,) = bucket.requests
    assert "Credential=own-id/" in sent["Authorization"]
    assert sent["x-amz-security-token"] == (token or None)
    assert [*bucket.objects] == ["app/mark"]
    assert not target.why_no_first_start()
    assert not {*unknown_variables([])} & bucket.environment.keys()


async def test_the_applications_endpoint_does_not_get_them(bucket, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", bucket.endpoint)
    with pytest.raises(TargetError, match="AWS_ENDPOINT_URL may be meant for your application"):
        await open_target("s3://bucket/app").entries()
    assert not bucket.requests


@pytest.mark.parametrize(
    ("service", "name", "value"),
    [
        ("amazon", "ACCESS_KEY_ID", ""),
        ("amazon", "SECRET_ACCESS_KEY", ""),
        ("amazon", "SESSION_TOKEN", "hush\nhush"),
        ("google", "SERVICE_ACCOUNT", ""),
        ("google", "SERVICE_ACCOUNT", "hush"),
        ("google", "SERVICE_ACCOUNT", '{"private_key": "hush'),
    ],
)
async def test_the_applications_do_not_stand_in_for_wrong_ones(bucket, target, name, value, monkeypatch):
    monkeypatch.setenv(f"QUORATE_BUCKET_{name}", value)
    with pytest.raises(TargetError, match=f"{name}|service account") as refused:
        await target.entries()
    assert "hush" not in str(refused.value)
    assert not bucket.requests


async def test_credentials_that_a_service_repeats_are_not_shown(bucket, target, monkeypatch):
    monkeypatch.setenv("QUORATE_BUCKET_SESSION_TOKEN", "own-token  # of Monday")
    bucket.refusal = error(403, "InvalidToken", "own-id own-secret own-token")
    with pytest.raises(TargetError, match="InvalidToken") as refused:
        await target.entries()
    assert "own-" not in str(refused.value)


def refuse_puts(bucket, times):
    """Answer the next puts with a conflict, and store nothing for them."""
    answer, conflicts = bucket.answer, [error(409, "ConditionalRequestConflict")] * times
    bucket.answer = lambda method, *rest: conflicts.pop() if method == "PUT" and conflicts else answer(method, *rest)


@pytest.mark.parametrize("service", ["amazon", "ceph", "google", "backblaze"])
async def test_a_write_is_repeated_after_a_conflict(bucket, target):
    version = None
    for data in b"created", b"replaced":
        refuse_puts(bucket, 1)
        version = await target.put("mark", data, replaces=version)
        assert (await target.read("mark")).data == data


@pytest.mark.parametrize("service", ["amazon", "google"])
async def test_a_conflict_is_a_lost_race_only_if_another_version_is_there(bucket, target, monkeypatch):
    monkeypatch.setattr(bucket_target, "_THROTTLED_S", 0)
    version = await target.put("mark", b"1", replaces=None)
    refuse_puts(bucket, 100)
    for name, replaces in ("absent", None), ("mark", version):
        with pytest.raises(TargetError, match="ConditionalRequestConflict"):
            await target.put(name, b"2", replaces=replaces)
    for replaces in None, '"0"':
        with pytest.raises(LostRaceError):
            await target.put("mark", b"2", replaces=replaces)


@pytest.mark.parametrize("service", ["amazon"])
async def test_an_upload_without_a_condition_is_repeated_after_a_conflict(bucket, target):
    refuse_puts(bucket, 2)
    await target.upload("file", BytesIO(b"rows"))
    assert (await target.read("file")).data == b"rows"
