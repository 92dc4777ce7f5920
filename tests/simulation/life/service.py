"""Identical replicas on a platform, with their application and their operator.

- The platform restarts what ends.  Some replace a replica that is not ready for long.
- The application writes from its first moment.  Some crash if that call fails.
- The operator acts only if a majority is lost for good, and runs `recover` only where `health` names it.
  With `--auto-recover` the operator leaves that to the servers, unless the peers are a list that is outdated or has
  replicas that were killed and not replaced.
"""

import asyncio
from math import inf

from attrs import evolve, frozen

from actors.edge.backups.recovery_point import TARGET_MAY_BE_AHEAD
from actors.raft.recovery import RecoveryError

GRACE_S = 10.0
RESTART_S = 1.0
FIRST_CALL_S = 10.0
UNREADY_S = 50.0
LOOK_S = 0.25


@frozen
class Habits:
    """How a team runs its service."""

    has_volumes: bool = False
    needs_first_call: bool = False
    replaces_unready: bool = False
    has_cluster_name: bool = False
    backup_every: float = 86_400.0
    auto_recover: bool = False
    is_encrypted: bool = False
    replicas: int = 3
    bootstrap_expect: int = 3
    has_list: bool = False
    """Whether the peers are a list of the replicas' host names, which the platform writes anew at each start."""


async def until(holds, limit_s=inf):
    """Wait for a condition; returns whether it came in time."""
    loop = asyncio.get_running_loop()
    end = loop.time() + limit_s
    while not holds():
        if loop.time() >= end:
            return False
        await asyncio.sleep(LOOK_S)
    return True


def cluster_of(host):
    """The cluster of a running server, or ""."""
    return host.process.node.identity.cluster_id if host.process and host.process.has_started else ""


def leads(host):
    return bool(host.process and host.process.raft and host.process.raft.leader.is_established)


def has_data(host):
    return bool(host.process and host.process.raft and host.process.raft.state.configuration.servers)


async def is_ready(host):
    """What the platform's probe finds."""
    health = has_data(host) and host.process.raft.state.leader and await host.process.ask("health")
    return bool(health and health["ready"])


class Service:
    """`replicas` are those that the platform counts.  `strays` are hosts that it has given up, and that may return."""

    def __init__(self, world, name, habits):
        self.world, self.name, self.habits = world, name, habits
        self.replicas, self.strays, self.wanted = [], [], habits.replicas
        self.held_down = set()
        """Hosts whose process is not restarted at present."""
        self.arriving = set()
        """The hosts of a scale-up that has not ended. No server can tell them from replacements."""
        self.gone_without_leaving = set()
        """The hosts that the platform has removed, and whose servers have not left their cluster."""
        self.is_written = True
        self._nodes = {}
        """The latest of each host.  Its id changes when it begins anew."""
        self._unready_since, self._has_recovered = {}, False

    @property
    def hosts(self):
        return [*self.replicas, *self.strays]

    # --- the platform ---

    def add(self):
        habits = self.habits
        host = self.world.add_host(
            self.name,
            bootstrap_expect=habits.bootstrap_expect,
            leave_on_stop=not habits.has_volumes,
            cluster_name=self.name if habits.has_cluster_name else "",
            backup_every=habits.backup_every,
            backup_key=self.world.backup_key,
            auto_recover=habits.auto_recover,
        )
        self.replicas.append(host)
        self.world.time.loop.call_later(self.world.rng.uniform(0.0, 0.5), self.restart, host)
        return host

    def fill(self):
        while len(self.replicas) < self.wanted:
            self.add()

    def restart(self, host):
        if host in self.hosts and not (host.process or host.is_off or host in self.held_down):
            if self.habits.has_list and host in self.replicas:
                host.config = evolve(host.config, peers=self._list())
            host.start()

    def _list(self):
        """The replicas, and the hosts that have returned."""
        return tuple(one.host_name for one in self.hosts if one.listed_until == inf)

    def has_outdated_list(self, host):
        """Whether a server runs with a list of peers from which a replica is missing."""
        return self.habits.has_list and bool(host.process) and not {*self._list()} <= {*host.config.peers}

    def give_up(self, host):
        """Count a host no more, and take it out of DNS."""
        if host in self.replicas:
            self.replicas.remove(host)
            self.strays.append(host)
            host.listed_until = self.world.now

    def destroy(self, host):
        """Kill a replica, with its disk."""
        self.give_up(host)
        if host in self.strays:
            self.strays.remove(host)
            host.listed_until = min(host.listed_until, self.world.now)
            self.world.judge.loses_disk(host)
            if host.has_log and not host.has_left:
                self.gone_without_leaving.add(host)
            host.switch_off()

    async def stop(self, hosts):
        """SIGTERM, and SIGKILL after the grace."""
        processes = [host.process for host in hosts if host.process]
        for process in processes:
            process.stop()
        await until(lambda: all(one.host.process is not one for one in processes), GRACE_S)
        for process in processes:
            process.kill()

    async def retire(self, hosts):
        """Stop replicas in order, and delete their disks."""
        self.held_down.update(hosts)
        await self.stop(hosts)
        for host in hosts:
            self.destroy(host)
        self.fill()

    def on_exit(self, process):
        self.world.time.loop.call_later(RESTART_S, self.restart, process.host)

    async def replace_unready(self):
        while True:
            await asyncio.sleep(UNREADY_S / 10)
            for host in [*self.replicas]:
                if await is_ready(host):
                    self._unready_since.pop(host, None)
                elif self.world.now - self._unready_since.setdefault(host, self.world.now) >= UNREADY_S:
                    self.world.count("the platform replaces a replica that is not ready")
                    self.world.time.spawn(self.retire([host]))

    # --- the application ---

    def on_start(self, process):
        self._nodes[process.host] = process.node
        self.world.time.spawn(self._make_first_call(process))

    async def _make_first_call(self, process):
        is_done = await self.world.judge.write(process, FIRST_CALL_S)
        if self.habits.needs_first_call and not is_done and process.host.process is process:
            self.world.count("the application crashes at its start")
            await self.stop([process.host])

    async def write_on(self):
        """Each leader gets a write at once, and then about every other second."""
        due = {}
        while self.is_written:
            await asyncio.sleep(LOOK_S)
            for host in filter(leads, self.hosts):
                if self.world.now >= due.get(host.process, 0.0):
                    due[host.process] = self.world.now + self.world.rng.uniform(0.5, 3.5)
                    self.world.time.spawn(self.world.judge.write(host.process, 2.0))

    # --- the operator ---

    async def operate(self):
        while True:
            await asyncio.sleep(self.world.rng.uniform(4.0, 10.0))
            # After `recover`, the log at the target has a gap until the next base, which rules the option out.
            needs_help = self._has_recovered or not self.habits.auto_recover
            # A list cannot show that killed replicas are gone for good, so the manual leaves that case to the operator.
            lacks_evidence = self.habits.has_list and self.world.has_shrunk
            may_act = needs_help or lacks_evidence or any(map(self.has_outdated_list, self.hosts))
            for host in filter(self._is_survivor, self.hosts) if may_act else ():
                await self._recover(host.process)
            for host in filter(self._has_served_beside_successor, [*self.replicas]):
                await self._replace_if_advised(host, "a replica with writes that the successor lacks")
            for host in filter(self._is_late_survivor, [*self.replicas]) if needs_help else ():
                await self._replace_if_advised(host, "a survivor that has returned too late")
            await self._list_the_owner_if_advised()
            await self._renew_lists_if_advised()

    async def _list_the_owner_if_advised(self):
        """Old hosts have returned before a successor was founded, and still serve with all the data.

        Their list does not have the new replicas, nor the other way round, so no server can find the others. The new
        replicas must not found a second cluster, and can only tell the operator what to change.
        """
        owners = [host for host in self.strays if cluster_of(host) == self.world.judge.owner]
        if self.habits.has_list and any(map(leads, owners)) and any(host.listed_until < inf for host in owners):
            healths = [await host.process.ask("health") for host in [*self.replicas] if host.process]
            if "let this server reach it" in str(healths):
                self.world.count("the operator adds the hosts of a running cluster to the list")
                for host in owners:
                    host.listed_until = inf

    async def _renew_lists_if_advised(self):
        """A host that has returned without a cluster is a founder too, but the platform does not renew its list."""
        founders = [host for host in self.hosts if host.listed_until == inf and host.process and not cluster_of(host)]
        if outdated := [*filter(self.has_outdated_list, founders)]:
            healths = [await host.process.ask("health") for host in founders if host.process]
            if "whose list is outdated" in str(healths) or "let this server reach it" in str(healths):
                self.world.count("the operator restarts founders with an outdated list")
                for host in outdated:
                    host.config = evolve(host.config, peers=self._list())
                await self.stop(outdated)

    async def _replace_if_advised(self, host, what):
        if "then empty its data directories" in str(await host.process.ask("health")):
            self.world.count(f"the operator replaces {what}")
            await self.retire([host])

    def _is_late_survivor(self, host):
        """Its cluster has a successor. Only `--auto-recover` gives up a survivor's copy, so otherwise an operator must.

        A standby counts too, because it may have writes that the recovered server lacked. A newcomer follows by itself.
        """
        if not has_data(host) or self.world.judge.may_have_latest_data(cluster_of(host)):
            return False
        state = host.process.raft.state
        is_newcomer = state.configurations.is_newcomer(host.process.node.identity.id, state.engine.commit)
        is_survivor = not (is_newcomer or state.configuration.restoring)
        return is_survivor and (not self.habits.auto_recover or self._has_lost_majority(host))

    def _has_served_beside_successor(self, host):
        """It has joined a cluster that could not ask the bucket.  To empty its disk is a choice between data.

        That cluster has served after its successor began, or it still has a leader and writes that it never shipped.
        """
        judge, cluster = self.world.judge, cluster_of(host)
        if not has_data(host) or judge.may_have_latest_data(cluster):
            return False
        began = min(judge.served_from.get(judge.latest, inf), judge.owned_from.get(judge.latest, inf))
        has_unshipped = any(
            write.cluster == cluster for key, write in judge.writes.items() if key not in judge.at_target
        )
        return judge.served_at[cluster] > began or (has_unshipped and bool(host.process.raft.state.leader))

    def _is_survivor(self, host):
        if host.island or not has_data(host) or not self.world.judge.may_have_latest_data(cluster_of(host)):
            return False
        return self._has_lost_majority(host)

    def _has_lost_majority(self, host):
        voters = host.process.raft.state.configuration.voters
        left = [one for one in self.hosts if one in self._nodes and self._nodes[one].identity.id in voters]
        return 2 * len(left) <= len(voters)

    async def _recover(self, process):
        command = f"`recover --address {process.host.address}`" if self.habits.auto_recover else "`recover --address"
        if command not in str(await process.ask("health")):
            return
        plan = await process.call(_plan_recovery, timeout_s=10.0)
        if force := TARGET_MAY_BE_AHEAD in str(plan):
            plan = await process.call(lambda node: _plan_recovery(node, force=True), timeout_s=10.0)
        if isinstance(plan, dict):
            self.world.count("the operator runs recover")
            own = plan["own"]
            await process.ask("recover.begin", cluster_id=own.cluster_id, last_index=own.last_index, force=force)
            self.world.judge.recovers(process)
            self._has_recovered = True
            # The command names the servers that keep the old log, and have to start with empty disks.
            await self.retire([host for host in self.replicas if host.name in plan["left_behind"]])
        elif "the backup target has later writes" in str(plan):
            self.world.count("the operator replaces a survivor that is behind the target")
            await self.retire([process.host])


async def _plan_recovery(node, *, force=False):
    try:
        return await node.survivor.examine(force=force)
    except RecoveryError as refusal:
        return refusal
