"""The recipes of deploy/replicas, operated by the manual's commands. Only the image and the memory limit change."""

from __future__ import annotations

import json
import re
import socket
from contextlib import closing, suppress
from http.client import HTTPConnection

from tests.containers.guests import EMAIL, ask
from tests.containers.lab import BUCKET, CTR, for_each
from tests.containers.machine import DOCKER_SOCKET, PATIENCE_S, LabError, Machine, wait_for

REPLICAS = 3
BAD_ROLLOUT_S = 20
"""Kubernetes itself would give up on a rollout only after ten minutes."""
STALLED_ROLLOUT_S = 40
"""Within this time, a rollout on two nodes gets as far as it can."""
EVICTION_S = 300
"""Kubernetes evicts the pods of a dead node after this time, unless their manifest says otherwise."""


def _folder(release):
    return f"{'previous' if release == 'previous' else 'current'}/deploy/replicas"


def _must_fail(what, attempt, reason):
    try:
        attempt()
    except LabError as error:
        if re.search(reason, str(error)):
            return
        raise
    raise LabError(f"{what} succeeds")


class Compose:
    def __init__(self, lab):
        self._lab, self._hub = lab, lab.hub

    def start(self, release):
        self.deploy(release)

    def deploy(self, release, memory_mib=None):
        self.release = release
        limit = {"mem_limit": f"{memory_mib}m"} if memory_mib else {}
        override = json.dumps({"services": {"app": limit}})
        self._hub.run(f"cat >/lab/{_folder(release)}/compose.override.yaml", override)
        # `up --build` would give the image these names.
        for service in self._compose("config --services").split():
            self._hub.run(f"docker tag localhost/bookings:{release} bookings-{service}")
        self._up()

    def deploy_bad_release(self):
        _must_fail("the rollout of a bad release", lambda: self.deploy("bad"), r"app-\d+ (is unhealthy|exited)")

    def lose_power(self):
        self._hub.power_off()
        self._lab.boot_hub()

    def lose_two_replicas(self):
        self._hub.run(f"docker rm --force --volumes {' '.join(self._compose('ps --quiet app').split()[:2])}")
        self._up()

    def stop_and_start(self):
        """It adds a replica first, so that fewer come back than have stopped."""
        self._up(f"--scale app={REPLICAS + 1}")
        if not self._copies():
            raise LabError("the search for copies does not find the running replicas' stores")
        self._compose("down")
        if copies := self._copies():
            raise LabError(f"unencrypted bookings outlast their containers: {copies}")
        self._up()

    def wipe(self):
        self._compose("down --volumes")
        self._up()

    def settle(self):
        wait_for("all replicas are ready", lambda: len(self.addresses()) == REPLICAS)

    def execute(self, command, stdin=""):
        replica = self._compose("ps --quiet app").split()[0]
        return self._hub.run(f"docker exec --interactive {replica} {command}", stdin)

    def logs(self):
        return self._compose("ps --all") + "\n" + self._compose("logs --timestamps")

    def describe(self):
        return self._hub.run("""
            for replica in $(docker ps --all --quiet); do
                docker inspect --format '{{.Name}} {{json .State}}' $replica
                timeout 20 docker exec $replica quorate health 2>&1 || true
            done""")

    def addresses(self):
        """Compose has no load balancer, so this asks each running replica whether it is ready."""
        with closing(HTTPConnection("docker")) as engine:
            engine.sock = socket.socket(socket.AF_UNIX)
            engine.sock.connect(f"/proc/{self._hub.pid}/root{DOCKER_SOCKET}")
            engine.request("GET", "/containers/json")
            containers = json.load(engine.getresponse())
        hosts = [net["IPAddress"] for one in containers for net in one["NetworkSettings"]["Networks"].values()]
        ready = []
        for host in filter(None, hosts):
            with suppress(LabError):
                ask(self._hub, f"{host}:8000", "/ready", timeout_s=2)
                ready.append(f"{host}:8000")
        return ready

    def _copies(self):
        return self._hub.run(f"grep --recursive --files-with-matches {EMAIL} /var/lib/lab-docker/volumes || true")

    def _up(self, options=""):
        self._compose(f"up --wait {options}")

    def _compose(self, arguments):
        return self._hub.run(f"cd /lab/{_folder(self.release)}; docker compose {arguments}")


class Deployment:
    KIND, MANIFEST = "deployment", "kubernetes.yaml"
    ROLL_OUT = "kubectl rollout status deployment bookings --timeout={}s"

    def __init__(self, lab):
        self._lab, self._hub = lab, lab.hub

    def start(self, release):
        self._lab.start_kubernetes()
        self._provide(release)
        self.deploy(release)
        self._service = self._hub.run("kubectl get service bookings --output jsonpath={.spec.clusterIP}")

    def deploy(self, release, memory_mib=None):
        self._apply(release, memory_mib)
        self._hub.run(self.ROLL_OUT.format(PATIENCE_S))

    def deploy_bad_release(self):
        roll_out = self.ROLL_OUT.format(BAD_ROLLOUT_S)

        def has_crashed():
            _must_fail("the rollout of a bad release", lambda: self._hub.run(roll_out), "timed out|gave up")
            bad = [pod for pod in self._pods() if pod["spec"]["containers"][0]["image"].endswith(":bad")]
            return any(one["restartCount"] for pod in bad for one in pod["status"].get("containerStatuses", []))

        self._apply("bad")
        wait_for("the rollout fails, and a pod of the bad release has been restarted", has_crashed)

    def drain_nodes(self):
        for node in self._lab.nodes:
            self._hub.run(f"kubectl drain {node} --delete-emptydir-data --timeout={PATIENCE_S}s")
            self._hub.run(f"kubectl uncordon {node}")
            self.settle()

    def lose_node(self, wait_until_served):
        """The leader's node loses power. It boots again once Kubernetes has noticed, and the others serve."""
        pod = self._kill_leaders_node()
        wait_until_served()
        self._lab.boot_node(pod["spec"]["nodeName"])

    def replace_node(self, wait_until_served):
        """The leader's node stays dead, and a new node joins. A release follows as soon as three pods vote again."""
        pod = self._kill_leaders_node()
        wait_until_served()
        self._add_node()
        self._await_replacement(pod)
        self._await_votes()
        self.deploy(self._another_release())
        self._remove_node(pod)

    def replace_node_during_rollout(self, wait_until_served):
        """The leader's node stays dead. A rollout has to wait for a new node, and the service has to continue."""
        pod = self._kill_leaders_node()
        self._apply(self._another_release())
        roll_out = self.ROLL_OUT.format(STALLED_ROLLOUT_S)
        _must_fail("a rollout on two nodes", lambda: self._hub.run(roll_out), "timed out|gave up")
        wait_until_served()
        self._add_node()
        self._remove_node(pod)
        self.deploy(self.release)
        self._await_votes()

    def lose_power(self):
        """One node boots before the others. Its pod has no quorum, so it must be alive and not ready."""
        first, *others = self._lab.nodes

        def probe(kind):
            (pod,) = (pod for pod in self._pods() if pod["spec"]["nodeName"] == first)
            path = pod["spec"]["containers"][0][f"{kind}Probe"]["httpGet"]["path"]
            return "podIP" in pod["status"] and ask(self._hub, f"{pod['status']['podIP']}:8000", path)

        for_each(self._lab.nodes.values(), Machine.power_off)
        self._lab.boot_node(first)
        wait_for("the first pod is alive", lambda: probe("startup") and probe("liveness"))
        _must_fail("the readiness probe of a pod without a quorum", lambda: probe("readiness"), "^503")
        for_each(others, self._lab.boot_node)

    def lose_two_replicas(self):
        """They are frozen first, so that they neither leave in order nor restart in their pods."""
        pods = self._leader_first()[:2]
        for pod in pods:
            self._signal(pod, "SIGSTOP")
        self._hub.run(f"kubectl delete pods --force {' '.join(pod['metadata']['name'] for pod in pods)}")
        for pod in pods:
            with suppress(LabError):  # The kubelet may have been faster.
                self._signal(pod, "SIGKILL")

    def stop_and_start(self):
        self._hub.run(f"kubectl scale {self.KIND} bookings --replicas 0")
        wait_for("all pods are gone", lambda: not self._pods())
        self._hub.run(f"kubectl scale {self.KIND} bookings --replicas {REPLICAS}")

    def settle(self):
        def nodes():
            pods = self._pods()
            if len(pods) != REPLICAS or not all(map(_is_ready, pods)):
                return None
            for pod in pods:  # Kubernetes lists a pod as ready for a while after its node has died.
                ask(self._hub, f"{pod['status']['podIP']}:8000", "/ready")
            return {pod["spec"]["nodeName"] for pod in pods}

        if len(wait_for("all pods are ready, and the old ones are gone", nodes)) < REPLICAS:
            raise LabError("one node has a majority of the pods")

    def execute(self, command, stdin=""):
        return self._hub.run(f"kubectl exec --stdin {self.KIND}/bookings -- {command}", stdin)

    def logs(self):
        return self._hub.run("""
            kubectl get pods,events --output wide
            kubectl logs --selector app.kubernetes.io/name=bookings --prefix --tail=-1 --ignore-errors""")

    def describe(self):
        """What Kubernetes and each server think of the cluster."""
        return self._hub.run("""
            kubectl get nodes,persistentvolumes,persistentvolumeclaims,poddisruptionbudgets
            kubectl describe pods
            for pod in $(kubectl get pods --output name); do
                echo "$pod"
                timeout 20 kubectl exec $pod -- sh -c 'quorate health; quorate raft peers' 2>&1 || true
            done""")

    def addresses(self):
        return [f"{self._service}:80"]

    def _kill_leaders_node(self):
        """Return the leader's pod, once Kubernetes has noticed."""
        pod = self._leader_first()[0]
        self._lab.nodes[pod["spec"]["nodeName"]].power_off()
        self._hub.retry(f"kubectl wait --for=condition=Ready=false pod {pod['metadata']['name']}")
        return pod

    def _add_node(self):
        return self._lab.add_node()

    def _await_replacement(self, pod):
        """A Deployment needs no operator. It makes a new pod when Kubernetes evicts the dead one."""
        evicted = f"--for=jsonpath={{.metadata.deletionTimestamp}} pod {pod['metadata']['name']}"
        self._hub.run(f"kubectl wait {evicted} --timeout={EVICTION_S + PATIENCE_S}s")

    def _remove_node(self, pod):
        """Delete the node of this pod from Kubernetes, which then removes the pod."""
        node = pod["spec"]["nodeName"]
        if self._lab.nodes.pop(node, None):
            self._hub.run(f"kubectl delete node {node}")
            self._free_claim(pod)

    def _free_claim(self, pod):
        """A Deployment has no claims."""

    def _await_votes(self):
        """The ready pods of three nodes must be the only voters, so that the cluster survives another failure."""

        def have_votes():
            ready = list(filter(_is_ready, self._pods()))
            voters = {peer["address"] for peer in self._peers() if peer["voter"]}
            nodes = {pod["spec"]["nodeName"] for pod in ready}
            return len(nodes) == len(ready) == REPLICAS and voters == set(map(_address, ready))

        wait_for("the ready pods of three nodes have all the votes", have_votes)

    def _another_release(self):
        return "current" if self.release == "good" else "good"

    def _provide(self, release):
        """Make the secrets that the manifest asks for."""
        run = f"docker run --rm --network none localhost/bookings:{release} sh -ec"
        create = "kubectl create secret generic"
        for secret, name, option in (("key", "quorate", ""), ("backup-key", "QUORATE_BACKUP_KEY_TEXT", "--text")):
            generate = f"{run} 'quorate keys generate {option} key >&2; cat key'"
            self._hub.run(f"{generate} >/run/key; {create} bookings-{secret} --from-file={name}=/run/key")
        self._hub.run(f"{create} bookings-bucket --from-env-file=/dev/stdin", "\n".join(BUCKET))

    def _apply(self, release, memory_mib=None):
        self.release = release
        manifest = (self._lab.folder / "share" / _folder(release) / self.MANIFEST).read_text("utf-8")
        manifest = manifest.replace("localhost/bookings", f"localhost/bookings:{release}")
        if memory_mib:
            manifest = re.sub(r"memory: \w+", f"memory: {memory_mib}Mi", manifest)
        self._hub.run("kubectl apply --filename -", manifest)

    def _pods(self):
        return json.loads(self._hub.run("kubectl get --raw /api/v1/namespaces/default/pods"))["items"]

    def _peers(self):
        return json.loads(self.execute("quorate raft peers --format json"))

    def _leader_first(self):
        (leader,) = (peer["address"] for peer in self._peers() if peer["role"] == "leader")
        return sorted(self._pods(), key=lambda pod: _address(pod) != leader)

    def _signal(self, pod, name):
        container = pod["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
        self._lab.nodes[pod["spec"]["nodeName"]].run(f"{CTR} tasks kill --all --signal {name} {container}")


class StatefulSet(Deployment):
    KIND, MANIFEST = "statefulset", "kubernetes-volumes.yaml"
    ROLL_OUT = "WAIT_S={} STATEFULSET=bookings sh /lab/current/deploy/kubernetes/roll.sh"

    def _provide(self, release):
        """Also give each node a local volume."""
        super()._provide(release)
        for name in self._lab.nodes:
            self._add_volume(name)

    def _add_node(self):
        name = super()._add_node()
        self._add_volume(name)
        return name

    def _add_volume(self, name):
        create = f"sed s/NODE/{name}/ /lab/kit/volume.yaml | kubectl apply --filename -"
        self._lab.nodes[name].run(f"mkdir /var/volume; {create}")

    def _await_replacement(self, pod):
        """A StatefulSet makes no new pod while the old one may still run, so the operator has to act."""
        self._remove_node(pod)

    def _free_claim(self, pod):
        """The new pod cannot start while its claim is bound to the dead node's disk."""
        name = pod["metadata"]["name"]

        def waits_for_volume():
            conditions = [one for new in self._pods() for one in new["status"].get("conditions", [])]
            return any(re.search("volume.* node affinity", one.get("message", ""), re.IGNORECASE) for one in conditions)

        wait_for("the new pod waits for the dead node's volume", waits_for_volume)
        self._hub.run(f"kubectl delete pvc data-{name}; kubectl delete pod {name}")


def _address(pod):
    return f"{pod['status']['podIP']}:7946"


def _is_ready(pod):
    conditions = {one["type"]: one["status"] for one in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


RECIPES = {"kubernetes": Deployment, "kubernetes-volumes": StatefulSet, "compose": Compose}
