"""The image of deploy/replicas, with the variables, mounts and probes of its compose file and its manifests.

The backups go to a shared folder here.  `make replicas` tries a bucket, and test_systemd.py the unit.
"""

from __future__ import annotations

import json
import re
import shutil
import signal
from itertools import count
from pathlib import Path

import pytest
import yaml

from tests.operating.containers import Container, Image, compose_services, pod_variables, volume
from tests.operating.debian import call
from tests.replicas.recipe import COMMAND, RECIPES, VARIABLES
from tests.support.command import typed
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.operating, pytest.mark.long, pytest.mark.timeout(1800)]

MANIFESTS = ["kubernetes.yaml", "kubernetes-volumes.yaml"]
BACKUPS = "/var/backups/bookings"


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    """That of this checkout."""
    folder = tmp_path_factory.mktemp("image")
    yield Image(folder, RECIPES / "Dockerfile")
    shutil.rmtree(folder)


def status(replica, path, *options, port=8000):
    """Of a request from outside the container."""
    curl = ["curl", "--noproxy", "*", "--output", "/dev/null", "--write-out", "%{http_code}", *options]
    return int(replica.host.run(*curl, f"http://{replica.host.address}:{port}{path}").out)


def book(replica, guest):
    """The status that a guest gets for seat A7."""
    options = "--request", "PUT", "--json", json.dumps({"email": f"{guest}@example.org"})
    return wait_until(
        "an answer", lambda: (got := status(replica, "/shows/1/seats/A7", *options)) in (200, 409) and got
    )


def stop(replicas):
    """All at once, and in order."""
    inits = [replica.init for replica in replicas]
    call("kill", "-TERM", *map(str, inits))
    assert [replica.process.wait() for replica in replicas] == [0] * len(replicas)


def test_the_trial_reads_the_dockerfile_as_a_builder_does(image):
    """So `make replicas` runs what the image runs."""
    assert dict(one.split("=", 1) for one in image.config["Env"]) == VARIABLES
    assert (image.config["Cmd"], image.config["Entrypoint"]) == (COMMAND, [])


def test_compose_scales_and_comes_back(image, hosts, tmp_path):
    """Three replicas, a fourth, down, and up with new containers and disks."""
    services, numbers = compose_services(RECIPES), count()
    (alias,) = services["app"]["networks"]["default"]["aliases"]

    def start(name):
        service, host = services[name], hosts.add(f"{name}{next(numbers)}")
        own = [(path, f"{host.name}-{path[1:4]}", False) for path in (*image.config["Volumes"], *service["tmpfs"])]
        named = [(one["target"], one["source"], one.get("read_only")) for one in service["volumes"]]
        mounts = {path: (volume(image, path, tmp_path / source), only) for path, source, only in own + named}
        command = service["command"] or image.config["Cmd"]
        container = Container(image, host, command, service.get("environment", {}), mounts)
        container.start()
        return container

    def up(number, running=()):
        assert start("key").process.wait() == 0
        replicas = [*running, *(start("app") for _ in range(number - len(running)))]
        hosts.publish({alias: [replica.host for replica in replicas]})
        for replica in replicas:
            replica.passes("sh", "-c", *image.config["Healthcheck"]["Test"][1:])
        return replicas

    replicas = up(services["app"]["scale"])
    assert book(replicas[0], "ann") == 200
    replicas = up(4, replicas)
    assert book(replicas[-1], "bob") == 409
    stop(replicas)
    assert book(up(3)[0], "bob") == 409


@pytest.mark.parametrize("file", MANIFESTS)
def test_the_manifests_are_valid_and_fit_together(file):
    """By Kubernetes' schemas, which know nothing of labels or of quorums."""
    from kubernetes_validate import validate
    from kubernetes_validate.utils import latest_version

    headless, _, _, workload = manifests = list(yaml.safe_load_all((RECIPES / file).read_text("utf-8")))
    for manifest in manifests:
        validate(manifest, latest_version(), strict=True)
        selector = manifest["spec"]["selector"]
        assert selector.get("matchLabels", selector) == workload["spec"]["template"]["metadata"]["labels"]
    assert headless["spec"]["publishNotReadyAddresses"]


@pytest.mark.parametrize(("folder", "default"), [("replicas", "bookings"), ("container", "quorate")])
def test_compose_names_the_cluster_after_its_project(folder, default):
    """The default project has to stay, since the volumes are named after it."""

    def names(*options):
        services = compose_services(RECIPES.parent / folder, *options).values()
        return {one["environment"]["QUORATE_CLUSTER_NAME"] for one in services if one.get("network_mode") != "none"}

    assert names() == {default}
    assert names("--project-name=staging") == {"staging"}


@pytest.mark.parametrize("file", [*MANIFESTS, "../kubernetes/quorate.yaml"])
def test_a_pod_has_its_namespace_as_cluster_name_and_room_for_a_token(file):
    """A kubelet mounts the token below /run/secrets, and cannot make that folder in a read-only volume."""
    *_, workload = yaml.safe_load_all((RECIPES / file).read_text("utf-8"))
    pod = workload["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    (secret,) = (one["name"] for one in pod["volumes"] if "secret" in one)
    mounts = {one["name"]: one["mountPath"] for one in container["volumeMounts"]}
    env = pod_variables(container, {"metadata.namespace": "staging"})

    assert env["QUORATE_CLUSTER_NAME"] == "staging"
    assert Path(env["QUORATE_KEY"]).parent == Path(mounts[secret])
    assert not [path for path in mounts.values() if path.startswith(("/run", "/var/run"))]


@pytest.mark.parametrize("file", MANIFESTS)
def test_pods_come_back(image, hosts, tmp_path, file):
    """At new addresses: with volumes after SIGKILL of all, and without them from the final backup."""
    headless, _, _, workload = yaml.safe_load_all((RECIPES / file).read_text("utf-8"))
    pod, has_volumes = workload["spec"]["template"]["spec"], "volumeClaimTemplates" in workload["spec"]
    (app,) = pod["containers"]
    numbers, env = count(), pod_variables(app, {"metadata.namespace": "shop"})
    env["QUORATE_BACKUP_TO"] = BACKUPS

    def folder(name):
        call("install", "--directory", "--mode=2775", f"--group={pod['securityContext']['fsGroup']}", tmp_path / name)
        return tmp_path / name

    key = folder("key") / "quorate"
    typed("keys", "generate", str(key))
    key.chmod(pod["volumes"][0]["secret"]["defaultMode"])

    def create():
        host = hosts.add(f"bookings-{next(numbers)}")
        volumes = {"key": key.parent, "data": folder(f"data-{host.name}"), "tmp": folder(f"tmp-{host.name}")}
        mounts = {one["mountPath"]: (volumes[one["name"]], one.get("readOnly")) for one in app["volumeMounts"]}
        return Container(image, host, image.config["Cmd"], env, mounts | {BACKUPS: (folder("backups"), False)})

    def wait_for(probe, replica):
        wait_until(f"{probe} of {replica.host.name}", lambda: status(replica, app[probe]["httpGet"]["path"]) == 200)

    def start(first, *others):
        """The first one is alive without a quorum, and not ready."""
        for replica in (first, *others):
            hosts.move(replica.host)
        hosts.publish({headless["metadata"]["name"]: [replica.host for replica in (first, *others)]})
        first.start()
        wait_for("startupProbe", first)
        wait_for("livenessProbe", first)
        assert status(first, app["readinessProbe"]["httpGet"]["path"]) == 503
        for replica in others:
            replica.start()
        for replica in (first, *others):
            wait_for("readinessProbe", replica)

    pods = [create() for _ in range(workload["spec"]["replicas"])]
    start(*pods)
    assert book(pods[0], "ann") == 200
    if has_volumes:
        for replica in pods:
            replica.stop(signal.SIGKILL)
    else:
        stop(pods)
        pods = [create() for _ in pods]
    start(*pods)
    assert book(pods[1], "bob") == 409
    assert not re.search("chmod|is not a setting|Traceback", pods[1].host.log.read_text())
