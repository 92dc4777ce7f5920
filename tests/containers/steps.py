"""What happens to a recipe, and what that may cost. Steps use Quorate's commands only to look, never to repair."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from storage.levels import LEVEL
from tests.containers.guests import PER_SECOND, STREAK
from tests.containers.machine import LabError, wait_for

LOW_LIMIT_MIB, HIGH_LIMIT_MIB = 448, 1024
MORE_MIB = 16
UNSHIPPED = 2 * PER_SECOND


def upgrade(recipe, _guests):
    recipe.deploy("current")
    recipe.settle()
    wait_for("the level rises", lambda: json.loads(recipe.execute("quorate status --format json"))["level"] == LEVEL)


def good_release(recipe, _guests):
    recipe.deploy("good")


def bad_release(recipe, _guests):
    before = recipe.release
    recipe.deploy_bad_release()
    recipe.deploy(before)


def drain(recipe, _guests):
    recipe.drain_nodes()


def dead_node(recipe, guests):
    recipe.lose_node(guests.wait_until_served)


def lost_node(recipe, guests):
    recipe.replace_node(guests.wait_until_served)


def lost_node_release(recipe, guests):
    recipe.replace_node_during_rollout(guests.wait_until_served)


def dead_pods(recipe, _guests):
    recipe.lose_two_replicas()


def zero(recipe, _guests):
    recipe.stop_and_start()
    recipe.settle()
    if found := re.search(r"^.*(chmod|is not a setting|Traceback).*", recipe.logs(), re.MULTILINE):
        raise LabError(f"a new replica complains: {found[0]}")


def power_cut(recipe, _guests):
    recipe.lose_power()


def memory(recipe, _guests):
    def fill(mib):
        return map(int, recipe.execute(f"python - {mib}", Path(__file__).with_name("fill.py").read_text()).split())

    recipe.deploy(recipe.release, LOW_LIMIT_MIB)
    recipe.settle()
    _, added = fill(LOW_LIMIT_MIB)
    if not 0 < added < LOW_LIMIT_MIB:
        raise LabError(f"the store takes {added} MiB under a limit of {LOW_LIMIT_MIB} MiB")
    recipe.deploy(recipe.release, HIGH_LIMIT_MIB)
    recipe.settle()
    found, more = fill(MORE_MIB)
    if found != added:
        raise LabError(f"the store acknowledged {added} MiB, and has {found} MiB under the higher limit")
    if more < MORE_MIB:
        raise LabError("the store stays full under the higher limit")


def control(recipe, _guests):
    recipe.wipe()


class Step(NamedTuple):
    play: Callable
    title: str
    is_seamless: bool = False
    """No request may fail on Kubernetes, except with `refusal`."""
    refusal: str | None = None


STEPS = {
    "upgrade": Step(upgrade, "an upgrade from the previous release", is_seamless=True),
    "good-release": Step(good_release, "a new release", is_seamless=True),
    "bad-release": Step(bad_release, "a release that fails at import, and its rollback", is_seamless=True),
    "drain": Step(drain, "a drain of each node", is_seamless=True),
    "dead-node": Step(dead_node, "the leader's node dies, and boots again"),
    "lost-node": Step(lost_node, "the leader's node stays dead, a new node joins, and a release follows"),
    # In a full run, it also shows that the cluster survives another failure after the step before.
    "lost-node-release": Step(lost_node_release, "the same, but the release starts before the new node joins"),
    # It looks for copies of the store, so it precedes the kills, which leave some.
    "zero": Step(zero, "down to zero replicas, and back"),
    "dead-pods": Step(dead_pods, "two replicas are killed and deleted"),
    "power-cut": Step(power_cut, "the machines of all replicas die, and boot again"),
    "memory": Step(
        memory,
        f"the store fills a limit of {LOW_LIMIT_MIB} MiB, and gets {HIGH_LIMIT_MIB} MiB",
        is_seamless=True,
        refusal='503 {"detail":"StoreFull"}',
    ),
    "control": Step(control, "all volumes are deleted, also the backups; the lab must count the damage"),
}


def applies(recipe, step):
    """Compose has only one machine. All recipes share the counters, so one control is enough."""
    needs_nodes = ("drain", "dead-node", "lost-node", "lost-node-release")
    return step not in (needs_nodes if recipe == "compose" else ("control",))


def passes(recipe, step, result):
    """Writes may be lost only with the disks of a majority, and no more than two seconds bring."""
    if not result.is_finished:
        return False
    if step == "control":
        return result.failed > 0 and result.lost >= STREAK
    may_fail = recipe == "compose" or not STEPS[step].is_seamless
    may_lose = UNSHIPPED if step == "dead-pods" and recipe != "kubernetes-volumes" else 0
    return result.lost <= may_lose and (may_fail or set(result.errors) <= {STEPS[step].refusal})
