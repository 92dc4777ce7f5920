"""On the leader, the actor `backup_key` puts a new backup key into use once every server has that key.

A key comes into use when the leader writes a key manifest to the target (storage/backup/encrypted_target.py). The
server's actors share a `BackupKeyring`, in which keys are named by their fingerprints:

- `own` is this server's --backup-key, and `old` is its --old-backup-key.
- `known` has all keys that the server can use: those two, and any that it got from manifests or from other servers.
- `in_use` is the key that the last manifest names, or "" if encryption has not begun.
- `lost` has the earlier keys that the last manifest does not hold, because no server had them when it was written.
- `names` has the file names that any actor has listed, by folder. The folder "" is the top of the target.

Once a second, the leader asks the other servers for their keys, and writes a manifest if one is due (`_decide`). It
then tells the actor `backups` whether the latest base needs to be made again with the key in use. It also gives that
actor warnings about unencrypted files and about servers that lack the key. It reuses the listings of other actors, so
an idle cluster sends no more requests to the target because of this actor.

A server takes a new key from its file at once, and the previous key stays known. A server that has restarted since has
only the new key, so as the leader it gets the previous key from the others. If all servers have the new key and none
has the previous one, that key is given up, because otherwise nothing would be backed up any more.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from itertools import groupby, zip_longest
from typing import Final

from actors.edge.backups.key_file import KeyFile
from actors.edge.backups.lease import NAME as LEASE_NAME
from actors.edge.backups.lease import LeaseRefusedError, decode
from actors.edge.backups.messages import BackupKeyChanged, BackupKeys, BackupKeysRequest
from actors.gossip.member import MemberStatus
from actors.gossip.messages import MembersRequest, MembersView
from actors.raft.core.messages import RaftStatusRequest
from actors.raft.status import RaftStatus
from actors.runtime.actor import Actor, AskError, Context, Sender, handles
from actors.shared.identity import Identity
from storage.backup.catalog import backups_in, number_of, recent_entries
from storage.backup.chain import moment_text
from storage.backup.encrypted_target import EncryptedTarget
from storage.backup.encryption import BackupKey, ForgedError
from storage.backup.file_format import BackupError
from storage.backup.segments import FOLDER
from storage.backup.target import PAGE_NAMES, Entry, TargetError
from transport.telemetry.logs import logger
from transport.util.text import escaped

LOOK_S: Final = 1.0
RETRY_S: Final = 5.0
ANSWER_S: Final = 0.5
RAFT_TIMEOUT_S: Final = 10.0
_HANDOVER: Final = "the keys of another server"
"""Encryption is bound to a file's name. This text takes the name's place when keys are sent to another server."""

Servers = Mapping[str, BackupKeys | None]
"""What each server has said, by address; None if it is silent."""

_log = logger("quorate.backups")


def why_not_yet(fingerprint: str, servers: Servers, *, is_new: bool) -> str:
    """What keeps a key from coming into use; "" if nothing does.

    is_new: the cluster has stored no base yet. A silent server is then not waited for, because the first files would
        otherwise be written without encryption.
    """
    if lacking := [address for address, keys in servers.items() if keys and keys.own != fingerprint]:
        return f"give the same key to {', '.join(lacking)} too"
    silent = [address for address, keys in servers.items() if keys is None]
    return f"waiting for an answer from {', '.join(silent)}" if silent and not is_new else ""


def why_not_give_up(lacking: str, fingerprint: str, servers: Servers) -> str:
    """What keeps a leader from going on with its own key, although it lacks the key in use; "" if nothing does.

    lacking, fingerprint: the key in use, and the leader's own key.

    The new manifest gives the key in use up, so that its files can no longer be read. That needs the answers of all
    servers, because a server with another key, or a silent one, may be the one whose key is right.
    """
    advice = f"to replace key {lacking}, pass that key as --old-backup-key"
    why = why_not_yet(fingerprint, servers, is_new=False)
    return why and f"{advice}. If that key is lost, all servers must have the new one: {why}"


class BackupKeyActor(Actor):
    """Says which backup keys this server has. With a key, it also does the leader's work."""

    def __init__(self, context: Context, *, identity: Identity, target: EncryptedTarget, file: KeyFile) -> None:
        super().__init__(context)
        self._identity, self._keys, self._file = identity, target.keys, file
        self._target, self._folder = target, target.below(FOLDER)
        self._deciding = asyncio.Lock()
        self._why_not = ""
        """Why the last decision did not put this server's key into use, or ""."""
        self._listed_in_term = 0
        """The term in which this actor has last listed the target itself. It does so once a term, and after an
        error."""
        self._fingerprints: dict[str, str] = {}
        """The key of each file that `_survey` has looked at, by the file's name; "" for an unencrypted file."""
        if self._keys.own:
            # The target awaits this hook whenever any actor is about to write a file while encryption has not begun.
            self._keys.before_plain_write = self._before_plain_write

    async def on_start(self) -> None:
        """Begin, if there is a key."""
        if self._keys.own:
            self.context.spawn(self._keep(), name="keep")
            self.context.spawn(self._follow_file(), name="file")

    @property
    def _own(self) -> BackupKey:
        assert self._keys.own, "a server without a key has no work"
        return self._keys.own

    @handles(BackupKeysRequest)
    def _on_request(self, msg: BackupKeysRequest, sender: Sender) -> BackupKeys:
        keys = self._keys
        if keys.own is None:
            return BackupKeys("", [])
        # The keys themselves are sent only on request, and encrypted with the key that both servers have as their own.
        packed = keys.pack(keys.own, _HANDOVER) if msg.packed_for == keys.own.fingerprint else b""
        return BackupKeys(keys.own.fingerprint, [*keys.known], packed, self._file.error)

    async def _follow_file(self) -> None:
        """Take a new key from the key's file. This is a task of its own, because `_keep` may hang at the target."""
        while True:
            await asyncio.sleep(LOOK_S)
            error_before, key = self._file.error, self._file.read_if_changed(self.context.now())
            if key and key != self._own:
                self._keys.replace_own(key)
                _log.info("the file of --backup-key now holds the key %s", key.fingerprint)
            if self._file.error and not error_before:
                _log.warning("%s", _unreadable("this server", self._file.error))

    async def _before_plain_write(self) -> None:
        """Try to begin encryption, because an actor is about to write an unencrypted file.

        The first write may come before `_keep` has looked. If a decision has already found an obstacle, the write goes
        ahead without asking all servers again, and `_keep` repeats the decision every second.
        """
        if self._keys.own and not self._why_not:
            try:
                raft = await self._raft_status()
                await self._decide(self._keys.own, raft, await self._ask_servers(raft))
            except (AskError, LeaseRefusedError) as error:
                raise TargetError(f"cannot start encrypting backups: {error}") from None

    async def _keep(self) -> None:
        """Do the leader's work once a second, unless the cluster is being restored or is sealed."""
        while True:
            await asyncio.sleep(LOOK_S)
            own = self._own
            try:
                raft = await self._raft_status()
                if raft.established and not (raft.restoring or raft.sealed):
                    self.context.ref("backups").tell(await self._look(own, raft))
            except AskError:
                pass  # Raft is starting
            except (BackupError, LeaseRefusedError) as error:
                if self._keys.in_use != own.fingerprint:
                    self.context.ref("backups").tell(BackupKeyChanged([_not_in_use(own, str(error))]))
                self._listed_in_term = 0
                await asyncio.sleep(RETRY_S)

    async def _look(self, own: BackupKey, raft: RaftStatus) -> BackupKeyChanged:
        """Put the key into use if that is due, and return the report for the actor `backups`."""
        keys = self._keys
        if self._listed_in_term != raft.term:
            await self._list()
            self._listed_in_term = raft.term
        servers = await self._ask_servers(raft)
        await self._decide(own, raft, servers)
        errors = {address: has.error for address, has in servers.items() if has}
        errors[self._identity.address] = self._file.error
        warnings = [_unreadable(address, error) for address, error in errors.items() if error]
        if keys.in_use != own.fingerprint:
            why_not = self._why_not + ("" if keys.in_use else "; backups are not encrypted")
            return BackupKeyChanged([_not_in_use(own, why_not), *warnings])
        warnings += [
            f"{address} does not have the backup key {keys.in_use}, so it cannot ship changes if it becomes the "
            "leader. Start it with --backup-key"
            for address, has in servers.items()
            if has and keys.in_use not in has.known
        ]
        plain, outdated = await self._survey()
        if plain:
            warnings.append(
                f"{self._target} still has unencrypted files, such as {plain}. They stay there until they are pruned "
                "or you remove them"
            )
        return BackupKeyChanged([*warnings, *self._times_of_lost_keys()], outdated)

    async def _decide(self, own: BackupKey, raft: RaftStatus, servers: Servers) -> None:
        """Write a manifest for this server's key if one is due, or note in `_why_not` what prevents that.

        Each branch returns if no manifest is to be written. Otherwise all three go on to the code that writes it.
        """
        keys = self._keys
        async with self._deciding:
            lacking = "" if keys.in_use in keys.known else keys.in_use
            if lacking:
                # No server has handed over the key in use, so the manifest would give that key up.
                self._why_not = why_not_give_up(lacking, own.fingerprint, servers)
                if self._why_not:
                    return
            elif keys.in_use != own.fingerprint:  # Encryption begins, or the key changes.
                # The keyring has only names, so made-up entries are used to tell whether any of them is a base.
                is_new = raft.restoring or not backups_in(Entry(name, 0, 0) for name in keys.names[""])
                self._why_not = why_not_yet(own.fingerprint, servers, is_new=is_new)
                if self._why_not:
                    return
            elif await self._has_manifest() and keys.lost.isdisjoint(keys.known):
                # The key is in use. It needs a manifest again only if its manifest was deleted, or a lost key is back.
                return
            stored = await self._target.read(LEASE_NAME)
            if not stored or decode(stored.data, str(self._target)).cluster_id != self._identity.cluster_id:
                raise LeaseRefusedError(f"this cluster does not hold the ownership lease at {self._target}")
            await self._target.begin(own, gives_up=lacking)
            await self._target.read_manifests()
            if lacking in keys.lost:
                _log.warning("no server has the backup key %s any more, so backups go on from a new base", lacking)
            _log.info("backups to %s are encrypted with the backup key %s", self._target, own.fingerprint)

    async def _has_manifest(self) -> bool:
        """Whether the last manifest that this server knows of is still at the target."""
        name = self._keys.manifests[-1].name
        if name not in self._keys.names[""]:
            # The last listing may have begun before the manifest was written. A new one updates `names`.
            await recent_entries(self._target)
        return name in self._keys.names[""]

    async def _survey(self) -> tuple[str, str]:
        """Find out which keys the target's files have, by reading the beginnings of a few of them.

        Returns two names, each of which may be "". The first is that of an unencrypted file. The second is that of the
        file with which a restore would begin, if that file is not encrypted with the key in use.
        """
        names = self._keys.names
        bases = sorted(name for name in names[""] if name.endswith(".backup"))
        # Encryption is never turned off, so if any numbered base is unencrypted, the oldest is. It is therefore enough
        # to read the oldest and the latest. Only the warning about a lost key needs those in between.
        middle = set() if self._keys.lost else {*[name for name in bases if number_of(name)][1:-1]}
        bases = [name for name in bases if name not in middle]
        # Unencrypted segments are never merged into encrypted parts, so the oldest part shows whether the log has any.
        # The names of the log's files begin with their segment's number, padded with zeros.
        oldest = min((name for name in names[f"{FOLDER}/"] if name[0].isdigit()), default="")
        # `files` has the folder of each file to look at. A file's key never changes, so each file is read only once.
        files = dict.fromkeys(bases, self._target) | ({oldest: self._folder} if oldest else {})
        self._fingerprints = found = {name: key for name, key in self._fingerprints.items() if name in files}
        for name, folder in files.items():
            if name not in found:
                found[name] = await folder.fingerprint_of(name)
        plain = next((name for name in files if not found[name]), "")
        # A restore begins with the latest numbered base, or with the log's oldest file if there is no base. Bases
        # without a number were written by the command `backup`.
        series = [backup.name for backup in backups_in(Entry(name, 0, 0) for name in bases) if backup.number]
        latest = series[-1] if series else oldest
        shown = f"{FOLDER}/{plain}" if plain and plain == oldest else plain
        return escaped(shown), latest if latest and found[latest] != self._keys.in_use else ""

    def _times_of_lost_keys(self) -> list[str]:
        """A warning for each span of time that can be restored only with a lost key.

        Neighbouring bases with the same key form a run. Its span lasts from its first base to that of the next run.
        """
        series = [backup for backup in backups_in(Entry(name, 0, 0) for name in self._fingerprints) if backup.number]
        firsts = [next(run) for _, run in groupby(series, lambda one: self._fingerprints[one.name])]
        warnings = []
        for first, following in zip_longest(firsts, firsts[1:]):
            if (fingerprint := self._fingerprints[first.name]) in self._keys.lost:
                # A base's time comes from its name, which has only whole seconds, so the end is rounded up.
                end = moment_text(following.made_at + 1) if following else "the next base"
                warnings.append(
                    f"the times from {moment_text(first.made_at)} until {end} can be restored only with the earlier "
                    f"backup key {fingerprint}, which no server has. If you still have that key, start the servers "
                    "once with it as --old-backup-key. Otherwise this warning ends when those backups are pruned"
                )
        return warnings

    async def _list(self) -> None:
        """List the latest and the oldest files, and read the earlier keys from the manifests if there are several.

        The results are not needed here, because the keyring notes all listings.
        """
        await recent_entries(self._target)
        await self._target.entries(limit=PAGE_NAMES)
        await self._folder.entries(limit=PAGE_NAMES)
        if len(self._keys.manifests) > 1:
            await self._target.read_manifests()

    async def _ask_servers(self, raft: RaftStatus) -> Servers:
        """Ask the other servers which keys they have, and take over any recorded keys that this one lacks."""
        keys, own = self._keys, self._own
        lacks_keys = bool(keys.lost) or (keys.in_use and keys.in_use not in keys.known)
        request = BackupKeysRequest(own.fingerprint if lacks_keys else "")

        async def ask(address: str) -> BackupKeys | None:
            with suppress(AskError, ForgedError):
                has: BackupKeys = await self.context.ref(self.context.name, address).ask(request, timeout_s=ANSWER_S)
                if has.packed:
                    keys.unpack(own, _HANDOVER, has.packed)
                return has
            return None

        # Normally a new key waits for failed voters too. But if the key in use was overwritten in its file and is not
        # --old-backup-key, it exists only in memory, and a restart of all servers would lose it. The new manifest,
        # which preserves that key, is then urgent, so failed voters are left out.
        is_overwritten = keys.in_use != own.fingerprint and keys.in_use in keys.known
        is_urgent = is_overwritten and keys.known[keys.in_use] != keys.old
        addresses = await self._other_servers(raft, with_failed_voters=not is_urgent)
        return dict(zip(addresses, await asyncio.gather(*map(ask, addresses)), strict=True))

    async def _other_servers(self, raft: RaftStatus, *, with_failed_voters: bool) -> list[str]:
        """The addresses of the living servers, and optionally of the failed voters.

        Failed standbys are always left out, because a replica that was replaced stays in the configuration for days.
        """
        view: MembersView = await self.context.ref("gossip").ask(MembersRequest(), timeout_s=RAFT_TIMEOUT_S)
        living = {member.id for member in view.members if member.status not in (MemberStatus.FAILED, MemberStatus.LEFT)}
        others = (peer for peer in raft.peers if peer.id != self._identity.id)
        return [peer.address for peer in others if peer.id in living or (peer.voter and with_failed_voters)]

    async def _raft_status(self) -> RaftStatus:
        status: RaftStatus = await self.context.ref("raft").ask(RaftStatusRequest(), timeout_s=RAFT_TIMEOUT_S)
        return status


def _not_in_use(key: BackupKey, why: str) -> str:
    return f"the backup key {key.fingerprint} is not in use yet: {why}"


def _unreadable(server: str, error: str) -> str:
    return f"{server} keeps its backup key, but cannot read the key's file again: {escaped(error)}"
