"""The image, with the commands, variables, mounts and probes of the compose file and of the StatefulSet."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import zip_longest

import pytest
import trustme
import yaml

from tests.operating.containers import Container, Image, compose_services, pod_variables, volume
from tests.operating.debian import call
from tests.support.command import ROOT, typed
from tests.support.seaweed import seaweed
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.operating, pytest.mark.long, pytest.mark.timeout(1800)]

MANIFESTS = list(yaml.safe_load_all((ROOT / "deploy/kubernetes/quorate.yaml").read_text("utf-8")))
HEADLESS, SERVICE, BUDGET, SET = MANIFESTS
POD = SET["spec"]["template"]["spec"]
(SERVER,) = POD["containers"]
STARTED, READY, ALIVE = (SERVER[f"{kind}Probe"]["exec"]["command"] for kind in ("startup", "readiness", "liveness"))
DOMAIN = f"{HEADLESS['metadata']['name']}.shop.svc"


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    """That of this checkout."""
    folder = tmp_path_factory.mktemp("image")
    yield Image(folder)
    shutil.rmtree(folder)


def test_the_image_alone(image, hosts, tmp_path):
    """It serves without settings, has bytecode but no build tools, passes signals on and leaves no zombies."""
    config, host = image.config, hosts.add("alone")
    mounts = {path: (volume(image, path, tmp_path / "data"), False) for path in config["Volumes"]}
    alone = Container(image, host, config["Entrypoint"] + config["Cmd"], {}, mounts)
    alone.start()
    alone.passes(*config["Healthcheck"]["Test"][1:])
    print(call("du", "-sm", image.files / "opt", image.files))

    assert alone.passes("id", "-un") == "quorate"
    assert alone.exec("which", "cc", "gcc", "make", "git", "pip", "pip3").out == ""
    assert not list(image.files.glob("usr/local/lib/*/site-packages/pip"))
    assert list(image.files.glob("usr/local/lib/*/asyncio/__pycache__/*.pyc"))
    orphan = alone.passes("sh", "-c", "sleep 1 & echo $!")
    alone.passes("test", "!", "-e", f"/proc/{orphan}")
    os.kill(alone.init, signal.SIGUSR1)
    wait_until("it has reloaded", lambda: "reloaded the settings" in host.log.read_text())
    assert alone.stop() == 0


@pytest.fixture
def backup_variables(hosts, tmp_path):
    """They lead to an empty bucket in the hosts' network."""

    def serve():
        s3 = stack.enter_context(seaweed(tmp_path / "s3", hosts.enter()))
        return s3.environment | {"QUORATE_BACKUP_TO": s3.bucket()}

    # Only this thread enters the network, so later tests keep the machine's.
    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        yield thread.submit(serve).result()


def test_the_image_comes_back_from_a_bucket(image, hosts, backup_variables, tmp_path):
    """A container with an empty volume finds what the last one has stored."""

    def started(name):
        config = image.config
        mounts = {path: (volume(image, path, tmp_path / name), False) for path in config["Volumes"]}
        container = Container(image, hosts.add(name), config["Entrypoint"] + config["Cmd"], backup_variables, mounts)
        container.start()
        return container

    first = started("first")
    first.passes("quorate", "kv", "put", "greeting", "hello")
    assert first.stop() == 0
    assert started("second").passes("quorate", "kv", "get", "greeting") == "hello"


def test_the_compose_file(image, hosts, tmp_path):
    """Up, down, and up again at new addresses; a token made meanwhile opens HTTP."""
    services = compose_services(ROOT / "deploy/container")
    servers = {}
    for name, service in services.items():
        command = (service["entrypoint"] or image.config["Entrypoint"]) + (service["command"] or image.config["Cmd"])
        mounts = {
            one["target"]: (volume(image, one["target"], tmp_path / one["source"]), one.get("read_only"))
            for one in service["volumes"]
        }
        env, folder = service.get("environment", {}), service.get("working_dir")
        servers[name] = Container(image, hosts.add(name), command, env, mounts, folder)
    keys = servers.pop("keys")

    def up():
        keys.start()
        assert keys.process.wait() == 0
        for server in servers.values():
            hosts.move(server.host)
            server.start()
        hosts.publish({name: [server.host] for name, server in servers.items()})
        for server in servers.values():
            server.passes(*image.config["Healthcheck"]["Test"][1:])

    up()
    servers["one"].passes("quorate", "kv", "put", "greeting", "hello")
    assert [server.stop() for server in servers.values()] == [0, 0, 0]
    up()
    token = typed("tokens", "generate", str(tmp_path / "keys/tokens.toml"), "--name=me").out.strip()
    curl = ["curl", "--fail", "http://two:7947/v1/kv/greeting"]
    assert "401" in keys.host.run(*curl).err
    wait_until("the token works", lambda: keys.host.run(*curl, "--oauth2-bearer", token).code == 0)


def test_the_manifests_are_valid_and_fit_together():
    """By Kubernetes' schemas, which know nothing of labels or of quorums."""
    from kubernetes_validate import validate
    from kubernetes_validate.utils import latest_version

    for manifest in MANIFESTS:
        validate(manifest, latest_version(), strict=True)
        selector = manifest["spec"]["selector"]
        assert selector.get("matchLabels", selector) == SET["spec"]["template"]["metadata"]["labels"]
    assert SET["spec"]["serviceName"] == HEADLESS["metadata"]["name"]
    # StatefulSet below starts and names its pods as these two say.
    assert SET["spec"]["podManagementPolicy"] == "Parallel"
    assert HEADLESS["spec"]["publishNotReadyAddresses"]


class StatefulSet:
    """What Kubernetes does for the manifest: volumes, variables, names, and a new address at each start."""

    def __init__(self, image, hosts):
        self._image, self._hosts = image, hosts
        self.pods = []
        self.secret = secret = self._volume("secret")
        typed("keys", "generate", str(secret / "cluster.key"))
        typed("tokens", "generate", str(secret / "tokens.toml"), "--name=admin")
        authority = trustme.CA()
        authority.cert_pem.write_to_path(secret / "ca.crt")
        authority.issue_cert("quorate").private_key_and_cert_chain_pem.write_to_path(secret / "tls.pem")
        for file in secret.iterdir():
            file.chmod(POD["volumes"][0]["secret"]["defaultMode"])
        for _ in range(SET["spec"]["replicas"]):
            self.add()

    def _volume(self, name):
        folder = self._hosts.folder / name
        call("install", "--directory", "--mode=2775", f"--group={POD['securityContext']['fsGroup']}", folder)
        return folder

    def add(self):
        name = f"{SET['metadata']['name']}-{len(self.pods)}"
        env = pod_variables(SERVER, {"metadata.name": name, "metadata.namespace": "shop"})
        volumes = {"secret": self.secret, "data": self._volume(f"data-{name}"), "tmp": self._volume(f"tmp-{name}")}
        mounts = {one["mountPath"]: (volumes[one["name"]], one.get("readOnly")) for one in SERVER["volumeMounts"]}
        command = self._image.config["Entrypoint"] + SERVER["args"]
        self.pods.append(Container(self._image, self._hosts.add(name), command, env, mounts))
        return self.pods[-1]

    def start(self, *pods, more=lambda pod: {}, addresses=()):
        """Names lag: they lead to the old addresses until the pods have started."""
        for pod, address in zip_longest(pods, addresses):
            self._hosts.move(pod.host, address)
        for pod in pods:
            pod.env |= more(pod)
            pod.start()
        for pod in pods:
            pod.passes(*STARTED)
        hosts = [pod.host for pod in self.pods]
        self._hosts.publish({DOMAIN: hosts} | {f"{host.name}.{DOMAIN}": [host] for host in hosts})

    def settle(self):
        """Wait until all pods are ready and are the voters."""
        for pod in self.pods:
            pod.passes(*READY)

        def voters():
            peers = json.loads(self.pods[0].passes("quorate", "raft", "peers", "--format=json"))
            return sorted(peer["address"] for peer in peers if peer["voter"])

        wait_until("all vote", lambda: voters() == sorted(pod.env["QUORATE_ADVERTISE"] for pod in self.pods))


def with_tls(pod):
    """HTTP that asks for client certificates."""
    files = {"CERT": "tls.pem", "KEY": "tls.pem", "CLIENT_CA": "ca.crt"}
    return {f"QUORATE_TLS_{name}": f"/etc/quorate/{file}" for name, file in files.items()}


def with_one_name_for_all(pod):
    """Pods without names of their own, and with the variables of a service."""
    return {
        "QUORATE_ADVERTISE": f"{pod.host.address}:7946",
        "QUORATE_PEER": f"{DOMAIN}:7946",
        "QUORATE_BOOTSTRAP_EXPECT": "0",
        "QUORATE_PORT": f"tcp://{pod.host.address}:7946",
        "QUORATE_SERVICE_HOST": pod.host.address,
    }


@pytest.mark.parametrize("update", [with_tls, with_one_name_for_all])
def test_pods_come_back_at_new_addresses(image, hosts, update):
    """One by one with new settings, then all at once after a kill: at each other's addresses, and at unknown ones."""
    cluster = StatefulSet(image, hosts)
    first, *others = pods = cluster.pods
    cluster.start(first)
    first.passes(*ALIVE)
    assert first.exec(*READY).code == 5
    cluster.start(*others)
    cluster.settle()

    for pod in reversed(pods):
        assert pod.stop() == 0
        other = pods[pods.index(pod) - 1]
        other.passes("quorate", "kv", "put", pod.host.name, "missed", f"--address={DOMAIN}:7946")
        cluster.start(pod, more=update)
        pod.passes(*READY)

    swapped = [pod.host.address for pod in (*others, first)]
    for addresses in (swapped, ()):
        for pod in pods:
            pod.stop(signal.SIGKILL)
        cluster.start(*pods, more=update, addresses=addresses)
        cluster.settle()
    for pod in pods:
        assert pod.passes("quorate", "kv", "get", pod.host.name) == "missed"
        assert not re.search("chmod|is not a setting|Traceback", pod.host.log.read_text())


def test_replacing_growing_and_shrinking(image, hosts):
    """As the manifest's comment says."""
    cluster = StatefulSet(image, hosts)
    first = cluster.pods[0]
    cluster.start(*cluster.pods)
    first.passes("quorate", "kv", "put", "k", "v")
    cluster.settle()

    first.stop()
    shutil.rmtree(hosts.folder / "data-quorate-0/data")
    cluster.start(first)
    cluster.settle()
    assert first.passes("quorate", "kv", "get", "k") == "v"

    cluster.start(cluster.add(), cluster.add())
    cluster.settle()

    for _ in range(2):
        last = cluster.pods.pop()
        last.stop()
        first.passes("quorate", "force-leave", last.host.name)
    cluster.settle()
