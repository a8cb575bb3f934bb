"""Serves a manifest on this machine until the process is interrupted."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path

from ensemble_operator.data.sample import SampleFile
from ensemble_operator.local.measured_plans import load_measured_plan
from ensemble_operator.local.models import fetch_missing, members_to_load
from ensemble_operator.local.planning import PlanningInput, find_best_plans, prepare_planning
from ensemble_operator.local.refinement import can_refine, refine_when_idle
from ensemble_operator.local.serving import (
    RuntimeProcess,
    Terminated,
    local_runtime_config,
    raise_on_sigterm,
    require_free_port,
)
from ensemble_operator.local.watching import watch_manifest
from ensemble_operator.messages import note
from ensemble_operator.planner import Plan
from ensemble_runtime.config import Listen, RuntimeConfig


@dataclass(frozen=True)
class Deployment:
    """What is served."""

    plan: Plan
    measured_rate: float | None
    """The plan's rows per second, if `plan --measure` cached it."""
    config: RuntimeConfig
    is_provisional: bool


def serve_manifest(
    file: Path,
    listen: Listen,
    profiles: Sequence[Path],
    *,
    verbose: bool,
    quick: bool,
    data: SampleFile | None,
    watch: bool,
    on_planned: Callable[[Deployment], None],
    on_ready: Callable[[Deployment, str], None],
) -> None:
    """Serve a manifest until Ctrl-C, SIGTERM or the runtime's exit. `on_ready` also receives the server's URL.

    With `quick`, missing profiles are only estimated. With `watch`, changes of the manifest are applied live.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the runtime failed to start.
    """
    require_free_port(listen.host, listen.port)
    with raise_on_sigterm(), suppress(Terminated):
        prepared = prepare_planning(file, profiles, quick=quick, data=data)
        deployment = _plan_deployment(prepared, listen)
        on_planned(deployment)
        plan = deployment.plan
        fetch_missing(members_to_load(prepared.ensemble, prepared.digests, plan))
        with (
            watch_manifest(file, prepared, plan, deployment.config) if watch else nullcontext() as watcher,
            RuntimeProcess(
                deployment.config,
                log_level="INFO" if verbose else "WARNING",
                is_provisional=deployment.is_provisional,
                updates=watcher.updates if watcher else None,
            ) as runtime,
        ):
            runtime.wait_until_ready()
            refines = deployment.is_provisional and can_refine(prepared, plan)
            if deployment.is_provisional:
                later = ", or leave the server idle" if refines else ""
                note(f"the plan is provisional; to refine it for the next start, run `ensemblectl profile`{later}")
            on_ready(deployment, runtime.url)
            with refine_when_idle(prepared, runtime.group) if refines else nullcontext():
                if watcher is not None:
                    watcher.run(runtime)
                runtime.wait()


def _plan_deployment(prepared: PlanningInput, listen: Listen) -> Deployment:
    measured = load_measured_plan(prepared)
    plan = measured.plan if measured else find_best_plans(prepared.problem)[0]
    rate = measured.rate if measured else None
    return Deployment(plan, rate, local_runtime_config(prepared, plan, listen), bool(prepared.provisional))
