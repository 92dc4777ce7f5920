"""A backup key is added, replaced, forgotten and mistaken: stories of real servers in virtual time."""

import asyncio
import re
import tempfile
import time
from datetime import datetime

import pytest
from attrs import evolve

from actors.edge.backups.lease import NAME
from actors.edge.backups.lease_messages import OwnershipStatusRequest
from actors.edge.backups.messages import BackUp
from actors.raft.core.messages import TransferLeadership
from storage.backup.catalog import backups_in
from storage.backup.encrypted_target import BackupKeyring, EncryptedTarget
from storage.backup.encryption import LostKeyError, fingerprint_in, load_backup_key
from storage.backup.file_format import BackupReader
from storage.backup.inspection import inspect
from storage.backup.replay import replayed
from storage.backup.segments import FOLDER, parts_in
from tests.simulation.life.story import story
from transport import keys


def new_key(world, name):
    keys.save(world.folder / name, keys.generate())
    return world.folder / name


def data_of(world):
    return {name: data for name, data in world.bucket.objects.items() if name != NAME}


def keys_used(world, since=()):
    return {fingerprint_in(data) for name, data in data_of(world).items() if name not in since}


async def restart(world, server, **settings):
    host = server.host
    server.kill()
    host.config = evolve(host.config, **settings)
    world.servers[world.servers.index(server)] = host.start()
    await asyncio.sleep(3)
    await world.write(f"after a restart at {world.now}")
    await asyncio.sleep(3)


async def warnings(world):
    return "\n".join((await world.leader.ask("health"))["warnings"])


async def restored(world, key, at=None):
    target = EncryptedTarget(world.bucket.sound_target(), BackupKeyring(load_backup_key(key)))
    async with replayed(target, tempfile.TemporaryFile, at=at) as found:
        return {key: value for pairs in BackupReader(found.file, "it").pairs() for key, value in pairs}


async def refusal(world, **settings):
    """Why a founder with these settings does not serve."""
    founder = world.add_host(f"refused{len(world.hosts)}", peers=(), **settings).start()
    await asyncio.sleep(20)
    ownership = await world.ask("mark", OwnershipStatusRequest(), founder)
    founder.host.switch_off()
    assert not ownership.restored
    return ownership.error


@story
async def test_a_new_cluster_stores_nothing_plain_and_only_its_key_brings_it_back(world):
    key = new_key(world, "key")
    await world.found(backup_key=key)
    await asyncio.sleep(3)
    assert keys_used(world) == {keys.load(key).fingerprint}
    assert not await warnings(world)
    world.lose_all()
    await asyncio.sleep(1)
    before = dict(world.bucket.objects)

    assert "no --backup-key is given" in await refusal(world)
    assert "give the right key" in await refusal(world, backup_key=new_key(world, "wrong"))
    assert world.bucket.objects == before

    await world.found(1, backup_key=key)
    await asyncio.sleep(2)
    assert await restored(world, key) == world.written


@pytest.mark.slow
@story
async def test_encryption_begins_with_the_last_server_of_a_rolling_restart(world):
    key = new_key(world, "key")
    await world.found(backup_every=86_400)
    last = world.leader
    for server in [one for one in world.servers if one is not last]:
        await restart(world, server, backup_key=key)
    await world.change_leader()
    await asyncio.sleep(3)
    assert f"give the same key to {last.host.address} too" in await warnings(world)
    assert keys_used(world) == {""}

    await restart(world, last, backup_key=key)
    assert "still has unencrypted files" in await warnings(world)
    world.lose_all()
    await world.found(1, backup_key=key)
    await asyncio.sleep(2)
    assert await restored(world, key) == world.written


@pytest.mark.slow
@story
async def test_the_warning_ends_when_the_plain_files_are_pruned(world):
    await world.found(1, backup_keep=1, backup_retain=0)
    await asyncio.sleep(2)
    await restart(world, world.leader, backup_key=new_key(world, "key"))
    assert "still has unencrypted files" in await warnings(world)

    await asyncio.sleep(200)
    assert "" not in keys_used(world)
    assert "plain" not in await warnings(world)


@pytest.mark.slow
@story
async def test_only_encrypted_segments_are_merged(world):
    async def parts_after(seconds):
        for _ in range(seconds):
            await world.write(f"at {world.now}")
            await asyncio.sleep(1)
        return parts_in(await world.bucket.sound_target().below(FOLDER).entries())

    await world.found(1)
    last_plain = (await parts_after(10))[-1].last
    await restart(world, world.leader, backup_key=new_key(world, "key"))
    assert min(one.first for one in await parts_after(130) if one.last > one.first) > last_plain


@story
async def test_a_leader_without_the_key_only_renews_the_lease(world):
    key = new_key(world, "key")
    await world.found(1, backup_key=key)
    await world.write("for a second base")
    await world.ask("backups", BackUp(final=False))
    before = data_of(world)
    del world.bucket.objects[NAME]

    await restart(world, world.leader, backup_key=None, backup_keep=1, backup_retain=0, backup_every=1)
    lease = world.bucket.objects[NAME]
    await asyncio.sleep(10)
    assert data_of(world) == before
    assert world.bucket.objects[NAME] != lease
    assert "no --backup-key is given" in await warnings(world)

    await restart(world, world.leader, backup_key=key)
    assert await restored(world, key) == world.written


@pytest.mark.slow
@story
async def test_a_new_key_alone_reads_the_span_of_the_one_that_it_replaced(world):
    old, new = new_key(world, "old"), new_key(world, "new")
    await world.found(backup_key=old)
    await asyncio.sleep(2)
    then, written_then = time.time(), dict(world.written)
    for server in [*world.servers]:
        assert keys_used(world) == {keys.load(old).fingerprint}
        await restart(world, server, backup_key=new, old_backup_key=old)
    before = data_of(world)
    world.lose_all()

    await world.found(1, backup_key=new)
    await asyncio.sleep(2)
    assert keys_used(world, since=before) == {keys.load(new).fingerprint}
    assert await restored(world, new) == world.written
    assert await restored(world, new, at=then) == written_then


@story
async def test_founders_with_a_key_restore_plain_files_only_when_told_to(world):
    key = new_key(world, "key")
    await world.found(1)
    await asyncio.sleep(2)
    world.lose_all()
    before = data_of(world)
    assert "--restore-plain" in await refusal(world, backup_key=key)

    await world.found(1, backup_key=key, restore_plain=True)
    await asyncio.sleep(3)
    world.lose_all()
    await world.found(1, backup_key=key)
    await asyncio.sleep(2)
    assert "" not in keys_used(world, since=before)
    assert await restored(world, key) == world.written


@story
async def test_names_hide_the_digest_and_an_idle_store_is_still_skipped(world):
    await world.found(1, backup_every=1)
    await asyncio.sleep(3)
    host, count = world.leader.host, len(world.bases)
    world.leader.kill()
    host.config = evolve(host.config, backup_key=new_key(world, "key"))
    host.start()
    await asyncio.sleep(10)
    plain, encrypted = backups_in(await world.bucket.sound_target().entries())[count - 1 :]
    assert plain.digest != encrypted.digest


@pytest.mark.slow
@story
async def test_damaged_segments_bring_a_base_wherever_the_damage_is(world):
    key = new_key(world, "key")
    await world.found(1, backup_key=key, backup_every=86_400)
    for offset in (0, 20, 40, -1):  # in the format's name, the fingerprint, the name's digest and the content
        for number in range(3):
            await world.write(f"{offset}/{number}")
            await asyncio.sleep(2)
        name = sorted(name for name in world.bucket.objects if name.startswith(FOLDER))[-2]
        data = bytearray(world.bucket.objects[name])
        data[offset] = ord("1" if data[offset] == ord("0") else "0")
        world.bucket.objects[name] = bytes(data)
        await asyncio.sleep(65)
        assert await restored(world, key) == world.written


@pytest.mark.slow
@story
async def test_a_dead_voter_holds_a_new_key_back_only_until_it_is_replaced(world):
    key = new_key(world, "key")
    await world.found()
    dead = world.servers.pop()
    dead.host.switch_off()
    for server in [*world.servers]:
        await restart(world, server, backup_key=key)
    assert f"waiting for an answer from {dead.host.address}" in await warnings(world)

    world.servers.append(world.add_host("app0", backup_key=key).start())
    await asyncio.sleep(20)
    before = data_of(world)
    await world.write("card")
    await asyncio.sleep(2)
    assert keys_used(world, since=before) == {keys.load(key).fingerprint}


async def with_own_files(world, text, **settings):
    """Three servers, each of which has the key in a file of its own.  The leader comes first."""
    hosts = []
    for number in range(3):
        keys.save(world.folder / f"{number}.key", text)
        hosts.append(world.add_host("app0", bootstrap_expect=3, backup_key=world.folder / f"{number}.key", **settings))
    world.servers = [host.start() for host in hosts]
    await world.write("first")
    await asyncio.sleep(3)
    return sorted(world.servers, key=lambda server: server is not world.leader)


async def rewrite(server, text):
    server.host.config.backup_key.write_text(text)
    await asyncio.sleep(3)


async def key_of_next_write(world):
    before = data_of(world)
    await world.write(f"at {world.now}")
    await asyncio.sleep(2)
    (fingerprint,) = keys_used(world, since=before)
    return fingerprint


@pytest.fixture
def story_with_keys(monkeypatch):
    """Runs a story that also gets the files of an old key and of a new one."""

    def run(tell):
        story(lambda world: tell(world, new_key(world, "old"), new_key(world, "new")))(monkeypatch)

    return run


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1], ids=["the leader first", "the leader last"])
def test_a_rewritten_key_is_used_once_every_server_has_read_it_whole(story_with_keys, order):
    @story_with_keys
    async def _(world, old, new):
        servers = (await with_own_files(world, old.read_text()))[::order]
        then, written_then = time.time(), dict(world.written)
        for length in range(0, len(new.read_text().rstrip()), 97):
            servers[0].host.config.backup_key.write_text(new.read_text()[:length])
            await asyncio.sleep(1)
        await asyncio.sleep(6)
        assert f"{servers[0].host.address} keeps its backup key, but cannot read" in await warnings(world)
        for server in servers:
            assert await key_of_next_write(world) == keys.load(old).fingerprint
            await rewrite(server, new.read_text())
        assert await key_of_next_write(world) == keys.load(new).fingerprint
        assert not await warnings(world)
        assert await restored(world, new) == world.written
        assert await restored(world, new, at=then) == written_then


@pytest.mark.slow
def test_a_dead_voter_does_not_keep_an_overwritten_key_in_use(story_with_keys):
    @story_with_keys
    async def _(world, old, new):
        *living, dead = await with_own_files(world, old.read_text())
        dead.host.switch_off()
        for server in living:
            await rewrite(server, new.read_text())
        await asyncio.sleep(10)
        assert await key_of_next_write(world) == keys.load(new).fingerprint


@pytest.mark.slow
def test_a_leader_that_has_restarted_with_the_new_key_gets_the_old_one_from_the_others(story_with_keys):
    @story_with_keys
    async def _(world, old, new):
        *others, restarted = await with_own_files(world, old.read_text())
        then, written_then = time.time(), dict(world.written)
        await restart(world, restarted, backup_key=new)
        assert (await world.ask("raft", TransferLeadership(restarted.host.name))).value["ok"]
        await asyncio.sleep(3)
        before = data_of(world)
        await world.write("while its key may be wrong")
        await asyncio.sleep(60)
        assert "--old-backup-key" in await warnings(world)
        assert data_of(world) == before

        for server in others:
            server.host.island = 1  # A silent server may have the right key.
            await asyncio.sleep(15)
            server.host.island = 0
            await asyncio.sleep(5)
        for server in others:
            assert keys_used(world) == {keys.load(old).fingerprint}
            await rewrite(server, new.read_text())
        await asyncio.sleep(35)
        assert not await warnings(world)
        assert await restored(world, new) == world.written
        assert await restored(world, new, at=then) == written_then


async def lose_the_key(world, old, new, size=3, **settings):
    """Restart all servers with the new key alone.  Returns a time under the old key, and what was written by then."""
    await world.found(size, backup_key=old, backup_every=86_400, **settings)
    for number in range(70):  # enough for a merge
        await world.write(f"old {number}")
        await asyncio.sleep(1)
    await asyncio.sleep(2)
    then = time.time(), dict(world.written)
    for server in [*world.servers]:
        await restart(world, server, backup_key=new)
    await asyncio.sleep(5)
    return then


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
def test_backups_go_on_if_a_restart_has_left_nobody_with_the_old_key(story_with_keys, size):
    @story_with_keys
    async def _(world, old, new):
        then, written_then = await lose_the_key(world, old, new, size)
        assert await restored(world, new) == world.written
        for number in range(140):
            await world.write(f"new {number}")
            await asyncio.sleep(1)
        (warning,) = [line for line in (await warnings(world)).splitlines() if "backup" in line]
        assert f"restored only with the earlier backup key {keys.load(old).fingerprint}" in warning
        begin, end = (datetime.fromisoformat(text).timestamp() for text in re.findall(r"\S+Z", warning))
        assert begin < then < end
        assert await restored(world, new, at=end)
        assert await restored(world, old, at=then) == written_then
        with pytest.raises(LostKeyError):
            await restored(world, new, at=then)
        target = EncryptedTarget(world.bucket.sound_target(), BackupKeyring(load_backup_key(new)))
        checked = await inspect(target, tempfile.TemporaryFile)
        assert (checked.findings, len(checked.notes)) == ([], 1)
        assert then < checked.spans[0].begin <= end

        world.lose_all()
        assert "give the right key" in await refusal(world, backup_key=old)
        await world.found(1, backup_key=new)
        await asyncio.sleep(2)
        assert await restored(world, new) == world.written


@pytest.mark.slow
def test_a_lost_key_that_is_found_again_makes_its_times_readable(story_with_keys):
    @story_with_keys
    async def _(world, old, new):
        then, written_then = await lose_the_key(world, old, new)
        await restart(world, next(one for one in world.servers if one is not world.leader), old_backup_key=old)
        assert not await warnings(world)
        assert await restored(world, new, at=then) == written_then


@pytest.mark.slow
def test_the_warning_of_a_lost_key_ends_when_its_files_are_pruned(story_with_keys):
    @story_with_keys
    async def _(world, old, new):
        await lose_the_key(world, old, new, 1, backup_keep=1, backup_retain=0)
        await asyncio.sleep(300)
        assert "backup" not in await warnings(world)
        records = [name for name in data_of(world) if ".key-" in name]
        assert keys_used(world, since=records) == {keys.load(new).fingerprint}


@pytest.mark.slow
def test_a_start_with_a_mistaken_key_costs_only_its_own_time(story_with_keys):
    @story_with_keys
    async def _(world, right, mistaken):
        then, written_then = await lose_the_key(world, right, mistaken, 1)
        await restart(world, world.leader, backup_key=right)
        await asyncio.sleep(5)
        assert f"earlier backup key {keys.load(mistaken).fingerprint}" in await warnings(world)
        assert keys.load(right).fingerprint not in await warnings(world)
        assert await restored(world, right) == world.written
        assert await restored(world, right, at=then) == written_then
