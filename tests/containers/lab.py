"""Docker's engine, a Kubernetes of three nodes and a bucket, on a network that has no way out.

The machine `hub` has the network's bridge and runs everything but the kubelets.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from zlib import crc32

from tests.containers.machine import DOCKER_SOCKET, HUB, LabError, Machine
from tests.containers.needs import RELEASES, base_folder
from tests.replicas.recipe import COMMAND, VARIABLES
from tests.support.command import ROOT
from tests.support.releases import PREVIOUS, export

CONTAINERD = "/run/lab-containerd.sock"
CTR = f"ctr --address {CONTAINERD} --namespace k8s.io"
NODES = {f"node{number}": number for number in range(1, 10)}
"""The first three start with the lab. The others are spares, which replace nodes that stay dead."""
SERVICES = "10.96.0.0/24"
BUCKET = (
    f"AWS_ENDPOINT_URL=http://{HUB}:8333",
    "AWS_ACCESS_KEY_ID=lab",
    "AWS_SECRET_ACCESS_KEY=lab-dummy",
    "AWS_REGION=us-east-1",
    "AWS_EC2_METADATA_DISABLED=true",
)
CHANGES = {"good": "RELEASE = 2", "bad": "import a_forgotten_module"}
"""The line that each of these releases adds to the application. The other releases are `previous` and `current`."""


def copy_sources(share):
    """Give the machines their settings and both releases. The checkout may change from then on."""
    for name in ("kit", "previous", "current"):
        shutil.rmtree(share / name, ignore_errors=True)
    shutil.copytree(Path(__file__).with_name("config"), share / "kit")
    export(share / "previous", PREVIOUS)
    listed = subprocess.check_output(["git", "ls-files", "--cached", "--others", "--exclude-standard"], cwd=ROOT)
    for name in listed.decode().splitlines():
        if (ROOT / name).is_file():
            (share / "current" / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, share / "current" / name)


class Lab:
    """A context that leaves only logs and the hub's disk, which has Docker's cache of builds."""

    def __init__(self, folder, logs):
        self.folder, self.logs = folder, logs
        self.hub = Machine(folder, "hub", logs)
        self._machines = [Machine(folder, name, logs) for name in NODES]
        self.nodes = {node.name: node for node in self._machines[:3]}
        self._spares = self._machines[3:]

    def __enter__(self):
        self._clean()
        shutil.rmtree(self.logs, ignore_errors=True)
        self.logs.mkdir(parents=True)
        return self

    def __exit__(self, *_):
        self._clean()

    def _clean(self):
        for machine in (*self._machines, self.hub):
            machine.power_off()
        for folder in (*(node.disk for node in self._machines), self.hub.disk / "var/bucket"):
            shutil.rmtree(folder, ignore_errors=True)
        (self.folder / "share/images.tar").unlink(missing_ok=True)

    def boot_hub(self):
        self.hub.power_on()
        self.hub.run(f"""
            ip link add lab address 02:00:00:00:00:01 type bridge
            ip address add {HUB}/24 dev lab
            ip link set lab up
            iptables -A FORWARD -i lab -j ACCEPT""")
        # It denies every name at once. Without it, a lookup would wait for its timeout.
        self.hub.start(f"dnsmasq -k -u root --no-resolv --no-hosts --address=/#/ --listen-address={HUB} -z")
        _start_containerd(self.hub)
        self.hub.start(
            f"dockerd -H unix://{DOCKER_SOCKET} --containerd {CONTAINERD} --data-root /var/lib/lab-docker --dns {HUB}"
        )
        self.hub.retry("docker version")

    def clear_docker(self):
        """Remove the containers, volumes and unused images of an earlier trial."""
        self.hub.run("""
            docker ps --all --quiet | xargs --no-run-if-empty docker rm --force
            docker volume prune --all --force
            docker network prune --force
            docker image prune --force""")

    def build_images(self):
        """Build localhost/bookings, with a tag for each release."""
        for release in RELEASES:
            root = base_folder(self.folder, release)
            base = f"{root.name}:{crc32((root / 'wheels/wanted.txt').read_bytes())}"
            if not self.hub.run(f"docker images --quiet {base}"):
                subprocess.run(["tar", "-C", root, "-cf", self.folder / "share/base.tar", "."], check=True)
                self.hub.run(f"docker import /lab/base.tar {base}; rm /lab/base.tar")
            self.hub.run(f"docker tag {base} base:{release}")
        build = "docker build --quiet --tag localhost/bookings"
        options = "--file deploy/replicas/Dockerfile --build-arg BASE=base"
        for_each(RELEASES, lambda release: self.hub.run(f"cd /lab/{release}; {build}:{release} {options}:{release} ."))
        for release, line in CHANGES.items():
            change = f"USER 0\nRUN echo '{line}' >>/opt/bookings/src/app.py\nUSER 7946:7946"
            self.hub.run(f"{build}:{release} -", f"FROM localhost/bookings:current\n{change}")

    def check_image(self):
        """`make replicas` reads the Dockerfile by itself, and has to run what the image runs."""
        config = json.loads(self.hub.run("docker inspect localhost/bookings:current"))[0]["Config"]
        variables = dict(one.split("=", 1) for one in config["Env"])
        if (variables, config["Cmd"]) != (VARIABLES, COMMAND) or config["Entrypoint"]:
            raise LabError(f"tests/replicas/recipe.py misreads the Dockerfile, whose image has {config}")

    def start_kubernetes(self):
        """Start the control plane, the bucket, and nodes that have the images."""
        self._start_control_plane()
        pause = 'FROM base:current\nENTRYPOINT ["tini", "--", "sleep", "infinity"]'
        self.hub.run("docker build --quiet --tag localhost/pause -", pause)
        self.hub.run("docker save --output /lab/images.tar localhost/pause localhost/bookings")
        for_each((self._start_bucket, self._start_nodes), lambda start: start())
        self.hub.run(f"ip route add {SERVICES} dev lab")
        # Only the guests use a service's address, and they must outlive any node.
        self.hub.run("kubectl create --filename /lab/kit/hub.yaml")
        self.hub.start("kube-proxy --kubeconfig=/lab/kubeconfig --conntrack-max-per-core=0 --oom-score-adj=0")

    def add_node(self):
        """Boot a spare node, which has a new name, a new address and an empty disk. Return its name."""
        node = self._spares.pop(0)
        self.nodes[node.name] = node
        self.boot_node(node.name, is_new=True)
        self.hub.retry(f"kubectl wait --for=condition=Ready node {node.name}")
        return node.name

    def boot_node(self, name, is_new=False):
        node, number = self.nodes[name], NODES[name]
        node.power_on()
        # The kernel may not yet have removed the link of the node's last boot.
        self.hub.run(f"ip link delete {name} || true")
        link = f"ip link add {name} type veth peer name eth0 address 02:00:00:00:00:1{number} netns {node.pid}"
        subprocess.run(["nsenter", f"--target={self.hub.pid}", "--net", *link.split()], check=True)
        self.hub.run(f"ip link set {name} master lab up; {_route_to_pods(number)}")
        node.run(f"ip address add 10.77.0.1{number}/24 dev eth0; ip link set eth0 up")
        node.run("\n".join(_route_to_pods(other) for other in NODES.values() if other != number))
        network = {"cniVersion": "0.4.0", "name": "lab", "type": "bridge", "isDefaultGateway": True}
        network["ipam"] = {"type": "host-local", "subnet": f"10.244.{number}.0/24"}
        node.run("mkdir -p /etc/cni/net.d; cat >/etc/cni/net.d/lab.conf", json.dumps(network))
        _start_containerd(node)
        if is_new:
            node.run(f"{CTR} images import /lab/images.tar")
        node.start(
            f"kubelet --config=/lab/kit/kubelet.yaml --kubeconfig=/lab/kubeconfig --containerd={CONTAINERD}"
            f" --node-ip=10.77.0.1{number} --node-labels=topology.kubernetes.io/zone=z{number}"
        )

    def _start_nodes(self):
        for_each(self.nodes, lambda name: self.boot_node(name, is_new=True))
        self.hub.retry(f"kubectl wait --for=condition=Ready node {' '.join(self.nodes)}")

    def _start_control_plane(self):
        hub, etcd = self.hub, "http://127.0.0.1:12379"
        hub.run(f"""
            cd /lab
            openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=lab \
                -addext subjectAltName=IP:{HUB}
            token=$(openssl rand -hex 16)
            echo $token,admin,admin,system:masters >tokens
            kubectl config set-cluster lab --server=https://{HUB}:6443 --certificate-authority=/lab/cert
            kubectl config set-credentials admin --token=$token
            kubectl config set-context lab --cluster=lab --user=admin
            kubectl config use-context lab
            ip address add 10.77.0.2/24 dev lab""")
        hub.start(f"etcd --data-dir /run/etcd --listen-client-urls {etcd} --advertise-client-urls {etcd}")
        hub.start(f"""
            kube-apiserver --etcd-servers={etcd} --bind-address={HUB} --advertise-address={HUB}
            --token-auth-file=/lab/tokens --tls-cert-file=/lab/cert --tls-private-key-file=/lab/key
            --service-account-key-file=/lab/key --service-account-signing-key-file=/lab/key
            --service-account-issuer=https://{HUB} --service-cluster-ip-range={SERVICES}
            --kubelet-preferred-address-types=InternalIP""")
        hub.retry("kubectl get --raw /readyz")
        options = "--kubeconfig=/lab/kubeconfig --leader-elect=false --secure-port=0"
        hub.start(f"kube-controller-manager {options} --root-ca-file=/lab/cert")
        hub.start(f"kube-scheduler {options}")
        hub.start("coredns -conf /lab/kit/Corefile")

    def _start_bucket(self):
        self.hub.run("mkdir /var/bucket")
        self.hub.start(
            f"/lab/seaweedfs/bin/weed server -dir=/var/bucket -ip={HUB} -s3 -master.telemetry=false"
            " -master.peers=none -master.volumeSizeLimitMB=256 -volume.max=40",
            BUCKET,
        )
        curl = f"curl -fsS -m 20 --aws-sigv4 aws:amz:us-east-1:s3 --user lab:lab-dummy http://{HUB}:8333/bucket"
        self.hub.retry(f"{curl} --request PUT || {curl} --head")


def _start_containerd(machine):
    machine.start("containerd --config /lab/kit/containerd.toml")
    machine.retry(f"{CTR} version")


def _route_to_pods(number):
    return f"ip route replace 10.244.{number}.0/24 via 10.77.0.1{number}"


def for_each(items, work):
    """Do the work for all items at once."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(work, items))
