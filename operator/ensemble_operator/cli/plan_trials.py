"""`plan --measure`: starts a runtime with each of the best few plans, and puts load on it."""

from __future__ import annotations

import math
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ensemble_operator.cli.fetching import fetch_missing, members_to_load
from ensemble_operator.cli.load_generator import Load, generate_load
from ensemble_operator.cli.output import format_number, note, progress
from ensemble_operator.cli.planning_input import PlanningInput
from ensemble_operator.cli.runtime_process import RuntimeProcess
from ensemble_operator.cli.served_ensemble import ServedModel, discover_model
from ensemble_operator.cli.way_in import local_runtime_config
from ensemble_operator.manifests.exposure import configure_shard_serving
from ensemble_runtime.config import Listen
from ensemble_runtime.errors import EnsembleError

if TYPE_CHECKING:
    from ensemble_operator.planner.plan import Plan

_HOST = "127.0.0.1"
_TRIAL_SECONDS = 5.0
_MAX_TRIAL_ROWS = 256
_TRIAL_CONNECTIONS = (4, 64)


@dataclass(frozen=True)
class PlanTrial:
    """A plan, and what it reached, live on this machine."""

    plan: Plan
    rate: float
    """Rows per second; 0 if it failed."""
    failure: str | None = None


def run_trials(prepared: PlanningInput, plans: Sequence[Plan]) -> list[PlanTrial]:
    """Try plans one after the other; one that fails does not keep the others from being tried.

    Raises:
        EnsembleError: All failed: what the first one met, a runtime that could not start or that answered with errors.
    """
    needed = {m.name: m for plan in plans for m in members_to_load(prepared.ensemble, prepared.digests, plan)}
    fetch_missing(needed.values())
    with progress() as bar:
        task = bar.add_task("measuring", total=len(plans), detail="")
        trials: list[PlanTrial] = []
        failures: list[EnsembleError] = []
        for i, plan in enumerate(plans):
            best = max((trial.rate for trial in trials), default=0.0)
            so_far = f", best so far {format_number(best)} rows/s" if best else ""
            bar.update(task, completed=i, detail=f"plan {i + 1} of {len(plans)}{so_far}")
            try:
                trials.append(PlanTrial(plan, _measure_rate(prepared, plan)))
            except EnsembleError as error:
                note(f"plan {plan.digest}: {error}")
                failures.append(error)
                trials.append(PlanTrial(plan, 0.0, str(error)))
    if len(failures) == len(plans):
        raise failures[0]
    return trials


def _measure_rate(prepared: PlanningInput, plan: Plan) -> float:
    with serve_privately(prepared, plan, quiet=True) as server:
        return generate_load(server, saturating_load(server, plan, _TRIAL_SECONDS)).rows_per_second


@contextmanager
def serve_privately(prepared: PlanningInput, plan: Plan, *, quiet: bool = False) -> Iterator[ServedModel]:
    """Serve a plan for this process alone, also where the ensemble is being served already.

    Args:
        prepared: The manifest.
        plan: Who runs where.
        quiet: Show no progress.
    """
    config = local_runtime_config(prepared, plan, Listen(host=_HOST, port=find_free_port(_HOST)))
    config = config.model_copy(update={"serving": configure_shard_serving(config.serving)})
    with RuntimeProcess(config) as runtime:
        runtime.wait_until_ready(quiet=quiet)
        yield discover_model(runtime.url, prepared.ensemble.metadata.name)


def saturating_load(server: ServedModel, plan: Plan, seconds: float) -> Load:
    """A load that leaves no worker idle: twice as many rows in flight as the fullest column takes at once."""
    batches = [batch for row in plan.matrix for batch in row]
    rows = min(max(batches), server.max_rows, _MAX_TRIAL_ROWS)
    at_once = max(map(sum, zip(*plan.matrix, strict=True)))
    least, most = _TRIAL_CONNECTIONS
    return Load(max(least, min(most, math.ceil(2 * at_once / rows))), rows, seconds)


def find_free_port(host: str) -> int:
    """A port that is free at this moment."""
    with socket.socket() as probe:
        probe.bind((host, 0))
        return int(probe.getsockname()[1])
