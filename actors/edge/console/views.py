"""The gateway's answers as plain text for people, on the command line and in the console.

The text may change between releases; scripts use the answers as JSON, which is stable.

Most functions take the decoded answer of one operation, and are named after it, such as `members_view`. They lay it out
with `table`, `columns` or `fields`, whose cells are escaped by `cell`.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any

from msgspec import convert

from actors.shared.progress import Progress
from transport.util.text import amount, counted, duration, escaped

if TYPE_CHECKING:
    from actors.edge.backups.messages import BackupStatus
    from actors.edge.gateway.operations.status import ServerStatus
    from actors.raft.status import RaftStatus

ID_CHARS = 8
"""How many characters of an id are shown."""

_GAP = "  "
_NONE = "-"

Row = Mapping[str, Any]


def table(headers: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Left-aligned columns under their headers."""
    lines = [list(headers), *([cell(value) for value in row] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        _GAP.join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip() for line in lines
    )


def fields(pairs: Iterable[tuple[str, object]]) -> str:
    """One `name  value` a line, the values aligned."""
    shown = [(name, cell(value)) for name, value in pairs]
    width = max((len(name) for name, _ in shown), default=0)
    return "\n".join(f"{name.ljust(width)}{_GAP}{value}".rstrip() for name, value in shown)


def columns(headers: Sequence[str], rows: Iterable[Row]) -> str:
    """A table of rows.  The column LAST ERROR shows the values of the key last_error."""
    keys = [header.lower().replace(" ", "_") for header in headers]
    return table(headers, ([row.get(key) for key in keys] for row in rows))


def members_view(members: Sequence[Row]) -> str:
    """The members as gossip sees them."""
    rows = [{**member, "id": member["id"][:ID_CHARS], "tags": _tags(member)} for member in members]
    return columns(("NAME", "ADDRESS", "STATUS", "ROLE", "ID", "TAGS"), rows)


def members_detailed_view(members: Sequence[Row]) -> str:
    """The members with whole ids, the age of their status, and their round-trip times."""
    rows = [
        {
            **member,
            "for": _duration(member["status_age_s"]),
            "rtt": None if member["rtt_ms"] is None else f"{member['rtt_ms']:.3f} ms",
            "tags": _tags(member),
        }
        for member in members
    ]
    return columns(("NAME", "ADDRESS", "STATUS", "FOR", "ROLE", "RTT", "INCARNATION", "ID", "TAGS"), rows)


def info_view(info: Row) -> str:
    """The sections, each with its sorted values, as HashiCorp's Serf prints them for `serf info`."""
    lines = []
    for section, values in info.items():
        lines += [f"{section}:", *(f"\t{cell(key)} = {cell(value)}" for key, value in sorted(values.items()))]
    return "\n".join(lines)


def rtt_view(answer: Row) -> str:
    """The estimated round-trip time, in Serf's words."""
    return f"Estimated {cell(answer['from'])} <-> {cell(answer['to'])} rtt: {answer['rtt_ms']:.3f} ms"


def tags_view(answer: Row) -> str:
    """A server's tags after a change."""
    return f"{cell(answer['name'])} has {cell(_tags(answer)) if answer['tags'] else 'no tags'}"


def why_view(report: Row) -> str:
    """Why a member has its status: the events that led to it, oldest first."""
    member = report["member"]
    return "\n".join(
        [f"{cell(member['name'])} at {member['address']} is {member['status']}", *map(_step, report["why"])]
    )


def peers_view(peers: Sequence[Row]) -> str:
    """The Raft configuration, with how much of the log each server has, and the reconciler's reason for its role."""
    rows = [
        {**peer, "id": peer["id"][:ID_CHARS], "match": peer.get("match_index"), "snapshot": _transfer(peer)}
        for peer in peers
    ]
    return columns(("NAME", "ADDRESS", "STATUS", "ROLE", "VOTER", "MATCH", "LAG", "SNAPSHOT", "ID", "REASON"), rows)


def status_view(report: Row) -> str:
    """One server's view of itself and its cluster."""
    # This is imported here, because most commands that print a table need none of the server's modules.
    from actors.edge.gateway.operations.status import ServerStatus

    status = ServerStatus.from_json(report)
    lines = [*_cluster_lines(status), *_data_lines(status), *_server_lines(status)]
    if "servers" in report:
        lines += _releases(report["servers"], report["upgrade"])
    return fields(lines)


def _cluster_lines(status: ServerStatus) -> Iterator[tuple[str, object]]:
    raft = status.raft
    yield "server", f"{status.node} ({status.id[:ID_CHARS]}) at {status.address or _NONE}"
    yield "cluster", status.cluster_id or _unjoined(status)
    if status.cluster_name:
        yield "cluster name", status.cluster_name
    yield "role", raft.role
    yield "leader", raft.leader or "none"
    yield "term", raft.term
    yield "quorum", _quorum(raft)
    if status.why_no_quorum:
        yield "why", status.why_no_quorum
    if status.recovery_fault:
        yield "recovery", f"FAILED: {status.recovery_fault}"
    for progress in raft.progress:
        yield "progress", str(progress)
    yield "voters", ", ".join(raft.voters)
    yield "standbys", ", ".join(raft.standbys)
    yield "members", ", ".join(f"{count} {state}" for state, count in status.members.items())
    yield "looking for", "; ".join(map(_seek, status.seeking)) or "nobody"
    for refusal in status.turned_away:
        yield "turned away", _turned_away(refusal)


def _data_lines(status: ServerStatus) -> Iterator[tuple[str, object]]:
    raft = status.raft
    yield "log", f"commit {raft.commit_index}, applied {raft.applied_index}"
    if raft.has_keys:
        yield "store", _store(raft)
    for alarm in (raft.store_full, raft.store_over_budget):
        if alarm:
            yield "ALARM", alarm
    if status.ownership:
        yield "ownership", status.ownership
    if status.mark_error and status.cluster_id:
        yield "mark", status.mark_error
    if status.restored:
        yield "founding", status.restored
    if raft.quarantine:
        yield "quarantine", raft.quarantine
    for difference in raft.differences:
        yield "replicas", difference
    if raft.divergence:
        yield "diverged", f"YES: {raft.divergence}"


def _server_lines(status: ServerStatus) -> Iterator[tuple[str, object]]:
    http, tls = status.http, status.tls
    if http and tls:
        yield "http", f"https://{http}"
    else:
        yield "http", http or "off"
    if tls:
        yield "tls", tls.fault or f"{tls.expiring} expires at {tls.expires}"
    if status.http_tokens_fault:
        yield "tokens", status.http_tokens_fault
    if status.backups:
        yield "backups", _backups(status.backups)
    yield "console", status.monitor_port or "off"
    yield "data", status.data_dir
    yield "up", _duration(status.uptime_s)
    yield "version", status.version
    if status.raft.level:
        yield "level", status.raft.level


def _backups(backups: BackupStatus) -> str:
    latest = f"the latest is {backups.latest}" if backups.latest else "none is known"
    error = backups.error or backups.ship_error
    # "Every write is shipped" would mislead while there is no cluster or no backup yet.
    has_begun = bool(backups.latest or backups.unshipped_s)
    shipping = f"; {_shipping(backups.unshipped_s)}" if backups.ships and has_begun else ""
    return f"FAILING: {error}; {latest}{shipping}" if error else f"to {backups.target}; {latest}{shipping}"


def _shipping(unshipped_s: float) -> str:
    """unshipped_s: the age of the oldest write that is not uploaded to the backup target yet; 0 if there is none."""
    age = _duration(max(unshipped_s, 1))
    return f"the oldest unshipped write is {age} old" if unshipped_s else "every write is shipped"


def _store(raft: RaftStatus) -> str:
    quota = f" of {amount(raft.store_quota_bytes)}" if raft.store_quota_bytes else ""
    if ratio := raft.store_budget_ratio:
        quota = f", {ratio:.0%} of its memory budget"
    return f"{counted(raft.store_keys, 'key')}, {amount(raft.store_bytes)}{quota}"


def _releases(servers: Sequence[Row], upgrade: Row | None) -> Iterable[tuple[str, str]]:
    """The lines about which release each server runs, and about an upgrade that is not finished.

    `upgrade` says why the level has not risen yet. Its `waits_for` lists the servers that are not known to support the
    new level, and `held_by` those with a lower --max-level.
    """
    names: dict[str, list[str]] = {}
    for server in servers:
        names.setdefault(server["version"] or "", []).append(server["name"])
    # Releases sort by their numbers, and the servers that have not answered come last.
    in_order = sorted(names, key=lambda release: (not release, [*map(int, re.findall("[0-9]{1,9}", release))]))
    yield "releases", "; ".join(f"{release or 'no answer'}: {', '.join(names[release])}" for release in in_order)
    if limits := [f"{server['max_level']} on {server['name']}" for server in servers if server.get("max_level")]:
        yield "max level", ", ".join(limits)
    if upgrade:
        reasons = ["is held back by --max-level (QUORATE_MAX_LEVEL)"] if upgrade.get("held_by") else []
        if upgrade["waits_for"] or not reasons:
            reasons.append(f"is waiting for {', '.join(upgrade['waits_for']) or 'the leader'}")
        yield "upgrade", f"level {upgrade['level']} {' and '.join(reasons)}; it adds {', '.join(upgrade['brings'])}"


def _quorum(raft: RaftStatus) -> str:
    if not raft.voters:
        return "NO: this server is not in a Raft configuration"
    return "yes" if raft.quorum else "NO: writes and linearizable reads cannot be served"


def _unjoined(status: ServerStatus) -> str:
    """Why a server has no cluster yet. `mustering` lists what a founder is still waiting for."""
    mustering = "; ".join(status.mustering)
    if mustering:
        return f"none yet: this server will start a cluster when all founders are ready ({mustering})"
    return "none yet: this server has not joined a cluster"


def _turned_away(refusal: Row) -> str:
    return f"{refusal['name'] or 'a server'} at {refusal['address']}, {refusal['age_s']:g} s ago: {refusal['reason']}"


def health_view(health: Row) -> str:
    """The verdict, and then a line for each detail.

    [+] marks a check that passes, [-] one that fails, [i] information, and [!] an alarm or a warning.
    """
    words = {"healthy": "healthy", "not ready": "healthy, but not ready", "unhealthy": "UNHEALTHY"}
    head = f"{health['node']} is {words[health['verdict']]}"
    checks = *health["checks"], *health["faults"]
    lines = [f"[{'+' if check['ok'] else '-'}]{check['name']}: {check['detail']}" for check in checks]
    if "unshipped_s" in health and (health["ready"] or health["unshipped_s"]):
        lines.append(f"[i]backups: {_shipping(health['unshipped_s'])}")
    lines += [f"[i]progress: {progress}" for progress in convert(health.get("progress", ()), list[Progress])]
    lines += [f"[!]alarm: {alarm}" for alarm in health.get("alarms", ())]
    lines += [f"[!]warning: {warning}" for warning in health.get("warnings", ())]
    return "\n".join([head, *lines])


def verify_view(report: Row) -> str:
    """Each server's digest of the state."""
    return f"compared at entry {report['index']}\n" + columns(("NAME", "RESULT", "DIGEST"), report["servers"])


def list_view(rows: Sequence[Row]) -> str:
    """Rows with the same keys, such as mailboxes, with a column for each key."""
    if not rows:
        return "none"
    keys = [key for key, value in rows[0].items() if not isinstance(value, Mapping | list)]
    return columns([key.upper().replace("_", " ") for key in keys], rows)


def actors_view(actors: Sequence[Row]) -> str:
    """The actors with their incarnation, state and mailbox."""
    return columns(("NAME", "INCARNATION", "STATE", "RESTARTS", "MAILBOX", "HANDLED", "LAST ERROR"), actors)


def tree_view(tree: Sequence[Row]) -> str:
    """The supervision tree, each child under its supervisor."""
    return "\n".join(line for supervisor in tree for line in _branch(supervisor, 0))


def dead_letters_view(letters: Row) -> str:
    """What could not be delivered, latest first."""
    if not letters["total"]:
        return "no dead letters"
    rows = [
        {**letter, "last": datetime.fromtimestamp(letter["time"]).strftime("%H:%M:%S"), "from": letter["sender"]}
        for letter in letters["letters"]
    ]
    return f"{columns(('LAST', 'COUNT', 'KIND', 'TO', 'FROM', 'REASON'), rows)}\n{letters['total']} in all"


def _branch(node: Row, depth: int) -> list[str]:
    incarnation = f"@{node['incarnation']}" if node.get("incarnation") is not None else ""
    about = ", ".join(str(node[key]) for key in ("strategy", "state") if node.get(key))
    lines = [f"{_GAP * depth}{node['name']}{incarnation}{_GAP}{about}".rstrip()]
    for child in node.get("children") or []:
        lines += _branch(child, depth + 1)
    return lines


def cell(value: object) -> str:
    """A value as a reader sees it.  Names, tags and keys are chosen by others, and must not move the cursor."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:g}"
    return _NONE if value is None or value == "" else escaped(str(value))


def _transfer(peer: Row) -> str:
    transfer = peer.get("snapshot")
    if transfer is None:
        return ""
    share = transfer["chunks"] / transfer["chunks_total"]
    return f"{share:.0%} of {transfer['bytes_total'] / 2**20:.1f} MiB"


def _tags(row: Row) -> str:
    return ",".join(f"{key}={value}" for key, value in sorted((row.get("tags") or {}).items()))


def _step(step: Row) -> str:
    """One event in a member's history, for `why_view`."""
    by = f"by {cell(step['by'])}" if step["by"] else ""
    said = ": ".join(filter(None, [by, step["detail"] and cell(step["detail"])]))
    return f"  {step['age_s']:g} s ago  {step['event']}{_GAP}{said}".rstrip()


def _seek(seek: Row) -> str:
    """An address at which this server asks to join, with its tries so far, the last error, and the next try."""
    again = "asked now" if seek["next_try_s"] is None else f"again in {seek['next_try_s']:g} s"
    tries = f"{seek['attempts']} {'try' if seek['attempts'] == 1 else 'tries'}"
    return ", ".join(filter(None, [f"{seek['address']} ({tries}", seek["error"], f"{again})"]))


def _duration(seconds: float | None) -> str:
    return _NONE if seconds is None else duration(seconds)
