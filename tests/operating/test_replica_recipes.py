"""The compose files and manifests, as their tools read them.  `make containers` runs those of deploy/replicas."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from tests.operating.containers import compose_services, pod_variables
from tests.replicas.recipe import RECIPES

pytestmark = [pytest.mark.operating, pytest.mark.long]

MANIFESTS = ["kubernetes.yaml", "kubernetes-volumes.yaml"]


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
