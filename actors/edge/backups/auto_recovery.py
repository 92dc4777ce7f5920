"""When --auto-recover lets a survivor *step aside*. This is a pure core.

A survivor steps aside by keeping a copy of its files and starting again as an empty server. Empty servers then act as
founders, as they do after the loss of all servers. They take the backup target's ownership lease once it is released or
has expired, and restore the data into a successor. The survivor gives up its vote for good, so all of these must hold:

1. Its settings and its target allow an unattended restore (`why_never`, unshipped.py).
2. The target has everything that it has applied (unshipped.py).
3. The servers that answer show no majority, and none of them must keep its data. No other server shows signs of life
   without answering, as a paused process does.
4. The servers that answer can found a cluster (`_why_no_founders`).
5. The ownership lease is free, and the missing voters were replaced or have left the DNS name (`_why_too_early`). Time
   alone proves nothing, because a majority behind a partition can serve for any length of time.
6. A trial restore has reached its last write.
7. The target has the entries that it has only stored (uncommitted.py). The latest log goes first (`_why_not_next`).
8. Its `AutoRecoveryPlan` is the same after the trial as before, and it has neither voted nor stored an entry meanwhile
   (actors/server/survivor.py).

actors/server/survivor.py gathers the facts once a second, calls `decide`, and carries out the trial and the shipping.

A survivor is *late* if a successor exists already, for example after a long partition. A whole majority may be late
too. If the successor has every write that a late server knows to be committed, rules 3 to 5 and 7 do not apply, and the
server only waits until the successor has a quorum (`_why_not_join`). Any further entries stay in the copy of its files,
which then only a person deletes.

The decisions rest on two sets of facts. The `RecoveryOutlook` says what the target holds: `why_needed` is why rule 1 or
2 fails, `is_blocked` says that this is a fault that may need an operator, and `silent_s` is how long the lease has been
unchanged. The `Evidence` says what the servers and DNS have answered:

- `own` is this server's status, `peers` is its Raft configuration, and `answers` has the other servers' statuses by
  address. In a status, `peer_options` are the server's --peer options, and `auto_recover_fault` says why it could not
  be a founder, or is None without --auto-recover.
- `given` has the addresses to which each --peer leads, and `unresolved` has the peers whose lookup has failed.
  `own_addresses` are further addresses at which this server has reached itself.
- `listed_s_ago` is how long ago a majority of the voters last answered or was listed in DNS.
"""

from math import ceil
from typing import TYPE_CHECKING, Final, Literal

from attrs import frozen

from actors.raft.recovery import Evidence, RecoveryStatus, why_in_doubt, why_majority_runs
from actors.shared.app import STORE
from actors.shared.progress import Progress
from transport.util.text import counted, escaped

if TYPE_CHECKING:
    from actors.config import NodeConfig
    from actors.edge.backups.lease_messages import RecoveryOutlook
    from actors.raft.status import RaftStatus

RESTART_S: Final = {"local": 25.0, "lan": 120.0, "wan": 120.0}
"""How long a survivor waits for voters that nobody has replaced and that have left the DNS name, by timing profile."""
STILL_LISTED: Final = "the missing voters may only be restarting or cut off, because --peer may still lead to them"


@frozen
class AutoRecoveryPlan:
    """What a survivor does, given one set of facts."""

    why_stay: str = ""
    """Why it must not step aside now. If this is empty, it may."""
    has_successor: bool = False
    uncommitted: Literal["ship", "keep", "drop"] = "keep"
    """What becomes of the writes that it has stored but does not know to be committed. "ship" uploads them to the
    target first. "keep" leaves them in the copy of its files, which only a person may delete. "drop" lets a later
    recovery delete that copy, and is chosen only if none can be the last copy of an acknowledged write."""


def decide(raft: RaftStatus, outlook: RecoveryOutlook, evidence: Evidence, restart_s: float) -> AutoRecoveryPlan:
    """Decide whether a survivor steps aside, and how. The outlook must not be older than Raft's status.

    restart_s: the value of `RESTART_S` for this server's profile.
    """
    if why := why_stay(outlook, evidence, restart_s):
        return AutoRecoveryPlan(why)
    # In these two cases no uncommitted entry can be an acknowledged write: the cluster has stopped in order, or it has
    # committed its seal, after which it takes no writes.
    has_ended = outlook.is_released and not outlook.has_successor
    is_all_committed = raft.quorum and raft.sealed and raft.configuration_committed
    if has_ended or is_all_committed:
        return AutoRecoveryPlan(has_successor=outlook.has_successor, uncommitted="drop")
    if not raft.serves:  # The founders' restore is not applied here, so there is nothing to ship the entries onto.
        return AutoRecoveryPlan(has_successor=outlook.has_successor)
    if not outlook.has_successor:
        return AutoRecoveryPlan(uncommitted="ship")
    # Almost every leader that is cut off has uncommitted entries, so they do not keep a server out. But if the old
    # cluster has a leader again, that leader is about to commit or replace them.
    if raft.quorum:
        return AutoRecoveryPlan("the old cluster is still committing its last entries")
    return AutoRecoveryPlan(has_successor=True)


def why_never(config: NodeConfig, app: str) -> str:
    """Why --auto-recover cannot act with these settings, or ""."""
    if not config.backup_to:
        return "it needs --backup-to"
    if app != STORE:
        return f"{app} does not ship individual writes, so a restore would lose all writes since the last backup"
    if not (config.peers and config.bootstrap_expect):
        return "it needs --peer and --bootstrap-expect"
    return ""


def why_stay(outlook: RecoveryOutlook, evidence: Evidence, restart_s: float) -> str:
    """Why a survivor must not step aside now; "" if rules 1 to 5 hold."""
    if outlook.why_needed:
        return outlook.why_needed
    if outlook.has_successor:
        # A late majority first elects a leader, because only then does each of its servers know all committed writes.
        why = "" if evidence.own.quorum else why_majority_runs(evidence)
        return why or _with_failed_lookups(_why_not_join(evidence), evidence)
    return (
        _why_alive(evidence)
        # Despite its name, this is about servers that show signs of life without answering (rule 3).
        or why_in_doubt(evidence)
        or _why_others_stay(_others(evidence))
        or _with_failed_lookups(_why_no_founders(evidence), evidence)
        or _why_too_early(outlook, evidence, restart_s)
        or _why_not_next(evidence)
    )


def time_left(outlook: RecoveryOutlook, evidence: Evidence, restart_s: float) -> Progress | None:
    """How long a survivor still has to wait, if it waits only for time to pass."""
    facts = outlook, evidence, restart_s
    # Time helps only if rule 5 is the reason to stay, and DNS no longer lists the missing voters.
    if _may_be_cut_off(evidence) or why_stay(*facts) != _why_too_early(*facts):
        return None
    # Two waits run side by side, and the longer one counts: for the lease's expiry, and for voters that may restart.
    waited_s = outlook.silent_s
    left_s = 0.0 if outlook.is_free else outlook.expires_in_s
    if _lacking_replacements(evidence):
        waited_s = min(waited_s, evidence.listed_s_ago)
        left_s = max(left_s, restart_s - waited_s)
    if left_s <= 0:
        return None
    return Progress("the wait of --auto-recover", int(100 * waited_s / (waited_s + left_s)), ceil(left_s))


def way_out(outlook: RecoveryOutlook, evidence: Evidence, restart_s: float) -> str:
    """The command for the operator if waiting will not bring the cluster back; otherwise "".

    All survivors name the same server, which is the one with the latest log.
    """
    own, others = evidence.own, _others(evidence)
    # `lasting` leaves out the servers whose `auto_recover_fault` passes by itself, such as shipping that is under way.
    lasting = [server for server in others if server.auto_recover_blocked or not server.auto_recover_fault]
    # The voters have had their time to restart, and still founders are lacking or the voters are not known to be gone.
    is_overdue = outlook.silent_s >= restart_s and (_why_no_founders(evidence) or _may_be_cut_off(evidence))
    if outlook.has_successor or _why_alive(evidence):
        return ""
    if not (outlook.is_blocked or _why_others_stay(lasting) or is_overdue):
        return ""
    survivors = [own, *(server for server in others if server.is_survivor)]
    best = max(survivors, key=lambda server: (server.last_term, server.last_index, server.id))
    return f"recover --address {escaped(best.address)}"


def latest_term(evidence: Evidence) -> int:
    """The latest term in the logs of the other survivors, or 0."""
    return max((server.last_term for server in _others(evidence) if server.is_survivor), default=0)


def _others(evidence: Evidence) -> list[RecoveryStatus]:
    """The other servers that answer and belong to this cluster, or to none.

    A server that has answered at several addresses is listed once.
    """
    ours = "", evidence.own.cluster_id
    return [*{server.id: server for server in evidence.answers.values() if server.cluster_id in ours}.values()]


def _with_failed_lookups(why: str, evidence: Evidence) -> str:
    """Put the peers whose DNS lookup has failed in front of a reason, because the failure may be its real cause.

    A name that no longer exists is normal after a blue-green deploy. So such a name is mentioned only if none of this
    server's peers has an address.
    """
    own = evidence.own
    failed = set(evidence.unresolved)
    if not _listed(own, evidence):
        failed.update(own.peer_options)
    if not (why and failed):
        return why
    names = ", ".join(map(escaped, sorted(failed)))
    return f"the DNS lookup fails for {names} (check DNS and --peer), and {why}"


def _why_not_join(evidence: Evidence) -> str:
    """Why a late survivor must not step aside for the successor yet, or "".

    The survivor normally waits until the successor has a quorum. Suppose that the successor's voters only reboot. The
    survivor, once empty, would pass for the replacement of one of them, and could set off another recovery.

    The exception is that new servers have really come, but are too few to found a cluster without this one
    (`is_needed`). A survivor that has a quorum of its own waits even then, because its majority and just one new server
    could found a cluster while the whole successor reboots.
    """
    answers, own = {server.id: server for server in evidence.answers.values()}.values(), evidence.own
    # These are the successor's servers and the empty ones: all but the survivors of this or another replaced cluster.
    later = [
        server
        for server in answers
        if not (server.is_survivor and (server.is_replaced or server.cluster_id == own.cluster_id))
    ]
    is_needed = len(later) < own.bootstrap_expect and any(server.is_newcomer or not server.has_data for server in later)
    may_join = (is_needed and not own.quorum) or any(server.quorum for server in later)
    return "" if may_join else "no server of the successor answers with a quorum"


def _why_alive(evidence: Evidence) -> str:
    """Why the cluster may still be alive, or is being recovered by an operator (rule 3); "" if nothing shows that."""
    for server in (evidence.own, *_others(evidence)):
        if server.quorum:
            return f"{server.node} has a quorum"
    ids = {peer.id for peer in evidence.peers}
    # A server of this configuration that answers with another cluster's id has been recovered, which changes the id.
    for server in (evidence.own, *evidence.answers.values()):
        if server.id in ids and (server.recovering or server.cluster_id != evidence.own.cluster_id):
            return f"{server.node} is being recovered with `recover`"
    return why_majority_runs(evidence)


def _why_others_stay(others: list[RecoveryStatus]) -> str:
    """Why one of the other servers cannot take part in founding a successor (rule 3), or ""."""
    for server in others:
        if server.auto_recover_fault:
            return f"at {server.node}, {escaped(server.auto_recover_fault)}"
        if server.is_survivor and server.auto_recover_fault is None:
            return f"{server.node} has data, and runs without --auto-recover"
        if server.unshipped_max_s is None:  # Only a server with a target reports this figure.
            return f"{server.node} runs without --backup-to"
    return ""


def _why_not_next(evidence: Evidence) -> str:
    """Why another survivor has to step aside before this one (rule 7), or "".

    Survivors ship their uncommitted entries as they step aside, and those of the latest log win, as in an election.
    """
    for server in _others(evidence):
        if server.is_survivor and server.is_ahead_of(evidence.own) and server.commit_index < server.last_index:
            return f"{server.node} has a later log, and has to ship its last entries first"
    return ""


# --- rule 4: can these servers found a cluster? ---


def _why_no_founders(evidence: Evidence) -> str:
    """Predict what actors/gossip/bootstrap.py will do once the survivors are empty.

    It is not enough that the servers answer. A cluster forms only if all members of a founder's set
    (actors/gossip/bootstrap.py) have that very set, and the same --bootstrap-expect.
    """
    own, others = evidence.own, _others(evidence)
    expect, found = own.bootstrap_expect, 1 + len(others)
    if found < expect:
        more = counted(expect - found, "more server")
        return f"a new cluster needs {expect} servers, but this server finds only {found}: start {more}"
    sets = _founder_sets({server.id: server for server in (own, *others)}, evidence)
    unfit = {server.id: server.node for server in others if server.bootstrap_expect != expect}
    # The set of any server that this one finds will do, even a set without this server, which then joins later.
    for group in (sets[server_id] for server_id in sets[own.id]):
        if len(group) >= expect and group.isdisjoint(unfit) and all(sets[server_id] == group for server_id in group):
            return ""
    if names := sorted(unfit[server_id] for server_id in sets[own.id] & unfit.keys()):
        return (
            f"{escaped(names[0])} was not started with --bootstrap-expect {expect}, so it would prevent the new "
            "cluster from forming"
        )
    return f"{found} servers answer, but no {expect} of them can all find each other through their --peer options"


def _founder_sets(servers: dict[str, RecoveryStatus], evidence: Evidence) -> dict[str, set[str]]:
    """For each server, the servers with which it would found a cluster. Silent addresses are left out."""
    own = evidence.own
    # `holders` says which server is at each address. `names` has the --peer options of the servers that go by name.
    holders = {address: server.id for address, server in evidence.answers.items() if server.id in servers}
    holders |= dict.fromkeys((own.address, *evidence.own_addresses), own.id)
    sets, names = {}, {}
    for id_, server in servers.items():
        sets[id_] = {id_} | {holders[address] for address in _listed(server, evidence) & holders.keys()}
        if _goes_by_name(server, evidence):
            names[id_] = {*server.peer_options}
    # Founders that go by name tell each other the addresses they know, so their sets merge if one finds the other or
    # both use the same name. Each pass takes an address at least one founder further, so one pass for each is enough.
    for _ in names:
        for id_, its_names in names.items():
            met = [other for other in names if other in sets[id_] or names[other] & its_names]
            sets[id_] = sets[id_].union(*(sets[other] for other in met))
    return sets


def _listed(server: RecoveryStatus, evidence: Evidence) -> set[str]:
    return {address for peer in server.peer_options for address in evidence.given.get(peer, ())}


def _goes_by_name(server: RecoveryStatus, evidence: Evidence) -> bool:
    """Whether one of a server's peers is a DNS name for several servers. Otherwise its peers list them one by one.

    That shows in a peer with several addresses, or in having too few peers to list all the other founders.
    """
    counts = [len(evidence.given.get(peer, ())) for peer in {*server.peer_options} - {server.address}]
    return any(counts) and (len(counts) < server.bootstrap_expect - 1 or max(counts) > 1)


# --- rule 5: are the missing voters lost, or do they only restart? ---


def _why_too_early(outlook: RecoveryOutlook, evidence: Evidence, restart_s: float) -> str:
    """Why the missing voters may still return (rule 5), or "".

    The lease must be free, and there must be evidence that the platform has given the voters up. Either it has started
    replacements, or it has taken the voters out of DNS and `restart_s` has passed.
    """
    if lacking := _lacking_replacements(evidence):
        more = counted(lacking, "more empty server")
        if _may_be_cut_off(evidence):
            why = f"{STILL_LISTED}. Bring them back, or replace them by starting {more}"
            return _with_failed_lookups(why, evidence)
        if min(outlook.silent_s, evidence.listed_s_ago) < restart_s:
            return (
                f"the missing voters may only be restarting, so they have {restart_s:g} s to return. If they are "
                f"lost, you can shorten the wait by starting {more}"
            )
    return "" if outlook.is_free else "the ownership lease has not expired yet"


def _may_be_cut_off(evidence: Evidence) -> bool:
    """Whether the missing voters were neither replaced nor taken out of DNS, so that they may still be running."""
    return bool(_lacking_replacements(evidence)) and not _have_left_the_name(evidence)


def _lacking_replacements(evidence: Evidence) -> int:
    """How many more empty servers would show that half of the voters were replaced.

    Without half of its voters, rounded up, the cluster can never have a majority again. Standbys count as replacements
    too, because a standby may have replaced the voter that was lost first. But at least one server must be new, since
    standbys that were always there prove nothing. For example, three voters take two empty servers, or one and a
    standby.
    """
    voters = {peer.id for peer in evidence.peers if peer.voter}
    spare = [server for server in (evidence.own, *_others(evidence)) if server.id not in voters]
    has_new = any(server.is_newcomer or not server.has_data for server in spare)
    return max((len(voters) + 1) // 2 - len(spare), 0 if has_new else 1)


def _have_left_the_name(evidence: Evidence) -> bool:
    """Whether DNS shows that the platform has taken so many voters away that the rest are no quorum.

    That takes a name which lists both this server and another one that answers, because only such a name is evidently
    kept up to date. A list of hosts may just be outdated, and a name whose lookup has failed may still have the voters.
    """
    own = evidence.own
    names = [{*evidence.given.get(peer, ())} for peer in own.peer_options]
    has_name = any(name & {own.address, *evidence.own_addresses} and name & evidence.answers.keys() for name in names)
    return has_name and evidence.unresolved.isdisjoint(own.peer_options) and not is_quorum_listed(evidence)


def is_quorum_listed(evidence: Evidence) -> bool:
    """Whether a majority of the voters answers, or may be at a silent address to which this server's peers lead."""
    own, listed = evidence.own, _listed(evidence.own, evidence)
    silent = listed - {own.address, *evidence.own_addresses, *evidence.answers}
    voters = [peer for peer in evidence.peers if peer.voter]
    answering = {own.id, *(server.id for server in _others(evidence))}
    missing = [peer for peer in voters if peer.id not in answering]
    # `expected` counts the missing voters that DNS still lists. If DNS does not even list this server's own address,
    # the servers advertise other addresses than DNS gives, such as host names. Then any silent address may be a
    # voter's.
    expected = sum(peer.address in silent for peer in missing) if own.address in listed else len(silent)
    return 2 * (len(voters) - len(missing) + expected) > len(voters)
