"""`make containers`: the recipes of deploy/replicas under Docker's engine and real kubelets, while guests book."""

from __future__ import annotations

import fcntl
import math
import os
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from signal import SIGTERM, default_int_handler, signal

import click

from tests.containers.guests import PER_SECOND, Guests
from tests.containers.lab import Lab, copy_sources
from tests.containers.machine import LabError, wait_for
from tests.containers.needs import check_host, prepare
from tests.containers.recipes import RECIPES
from tests.containers.steps import STEPS, applies, passes
from tests.containers.table import Result, record


def measure(step, recipe, guests):
    """Play one step. It ends when all replicas serve, the cluster is healthy and all jobs are done."""
    began, lost = time.monotonic(), None
    try:
        with guests.booking():
            guests.wait_until_served()
            step.play(recipe, guests)
            recipe.settle()
            guests.wait_until_served()
        wait_for("the cluster is healthy", lambda: recipe.execute("quorate health"))
        guests.wait_for_jobs()
        lost = guests.count_lost()
    except LabError as error:
        click.echo(error, err=True)
    failures = sorted(request for request in guests.requests if request.error)
    errors = dict(Counter(request.error for request in failures))
    if failures:
        click.echo(f"    from {failures[0].sent_at - began:.0f} to {failures[-1].sent_at - began:.0f} s: {errors}")
    seconds, load = round(time.monotonic() - began), round(os.getloadavg()[0])
    failing_s = math.ceil(failures[-1].sent_at - failures[0].sent_at + 1 / PER_SECOND) if failures else 0
    return Result(lost is not None, seconds, len(guests.requests), errors, lost, load, failing_s)


def try_recipe(folder, name, steps):
    """Take a recipe through steps in a new lab, and return those that fail."""
    failed = []
    with Lab(folder, folder / "logs" / name) as lab:
        click.echo(f"{name}: building the images")
        lab.boot_hub()
        lab.clear_docker()
        lab.build_images()
        lab.check_image()
        click.echo(f"{name}: starting")
        recipe = RECIPES[name](lab)
        recipe.start("previous" if "upgrade" in steps else "current")
        recipe.settle()
        guests = Guests(lab.hub, recipe.addresses)
        for step in steps:
            click.echo(f"{name}: {step}")
            result = measure(STEPS[step], recipe, guests)
            click.echo(f"    {result}; the step took {result.seconds} s")
            record(name, step, result)
            with suppress(LabError):
                (lab.logs / f"{step}.log").write_text(recipe.logs())
            if not passes(name, step, result):
                failed.append(f"{step} of {name}")
            if not result.is_finished:
                with suppress(LabError):
                    (lab.logs / f"{step}-state.log").write_text(recipe.describe())
                break
        lab.clear_docker()
    return failed


@click.command()
@click.option("--folder", required=True, type=click.Path(file_okay=False, resolve_path=True, path_type=Path))
@click.option("--recipe", "recipes", multiple=True, default=list(RECIPES), type=click.Choice(list(RECIPES)))
@click.option("--step", "steps", multiple=True, default=list(STEPS), type=click.Choice(list(STEPS)))
def main(folder, recipes, steps):
    """Count failed requests and lost writes, and put them into tests/trials.md."""
    signal(SIGTERM, default_int_handler)
    failed = []
    try:
        check_host()
        _lock(folder)
        copy_sources(folder / "share")
        prepare(folder)
        for name in recipes:
            if chosen := [step for step in STEPS if step in steps and applies(name, step)]:
                failed += try_recipe(folder, name, chosen)
            else:
                click.echo(f"{name}: none of these steps applies")
    except LabError as error:
        raise click.ClickException(str(error)) from error
    if failed:
        raise click.ClickException(f"{', '.join(failed)} failed: see {folder / 'logs'}")


def _lock(folder):
    """Keep other trials out of the folder until this process ends."""
    folder.mkdir(parents=True, exist_ok=True)
    try:
        fcntl.flock(os.open(folder, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise LabError(f"another trial runs in {folder}: wait for it, or name another folder with LAB=") from None


if __name__ == "__main__":
    main()
