"""Serves a manifest on this machine until the process is interrupted.

The terminal is the user's only view of this server. So it shows how long each stage of the start took, and which share
of the calls within a saved `predict` an engine or a cell has served.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, nullcontext, suppress
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial
from pathlib import Path
from threading import Event
from typing import TYPE_CHECKING

from ensemble_operator.planner import Plan
from ensemble_runtime.config import Listen, RuntimeConfig
from ensemble_runtime.config.call_outcomes import Calls, find_main_reason, measure_accelerated_share
from ensemble_runtime.config.capacity.batch_sizes import Tuning
from ensemblectl.errors import ServerRefusedError, ServerUnreachableError
from ensemblectl.running.local.measured_plans import load_measured_plan
from ensemblectl.running.local.models import fetch_missing, members_to_load
from ensemblectl.running.local.planning import PlanningInput, find_best_plans, prepare_planning
from ensemblectl.running.local.runtime_log import LogForwarder, filter_startup_log
from ensemblectl.running.local.serving import (
    RuntimeProcess,
    Terminated,
    local_runtime_config,
    raise_on_sigterm,
    require_free_port,
)
from ensemblectl.running.local.unprofiled_plans import build_nominal_plan
from ensemblectl.running.up.watching import ManifestWatcher, create_update_file
from ensemblectl.util.messages import detail, format_names, note, summarize_messages

if TYPE_CHECKING:
    from ensemblectl.data.sample import SampleFile


_STDERR = 2
REPORT_SECONDS = 60.0
_MIN_CHANGE = 0.1
"""While the server runs, a share is shown again once it has changed by this much."""
_START_TICKS_FIELD = 19
"""The position of `starttime` in /proc/PID/stat, after the command's name."""


@dataclass(frozen=True)
class Deployment:
    """What is served."""

    plan: Plan
    measured_rate: float | None
    """The plan's rows per second, if `plan --measure` cached it."""
    config: RuntimeConfig
    is_provisional: bool
    startup_seconds: Mapping[Stage, float] = field(default_factory=dict)


class Stage(StrEnum):
    """The stages in their order. The values are keys of the JSON output."""

    IMPORTS = "imports"
    """Starting the interpreter, and importing ensemblectl."""
    PROFILING = "profiling"
    """Finding the devices, checking the members, and measuring the missing profiles."""
    PLANNING = "planning"
    RUNTIME = "runtime"
    """Fetching and hashing the model files, and importing their libraries."""
    LOADING = "loading"
    """Loading, warming up and verifying the members."""


class StartupTimer:
    """Divides the time since this process started into stages."""

    def __init__(self) -> None:
        self.seconds: dict[Stage, float] = {}
        self._last_end = _read_process_start()

    def end(self, stage: Stage) -> None:
        """Record that a stage has ended, unless that is recorded already."""
        if stage not in self.seconds:
            now = time.monotonic()
            self.seconds[stage] = now - self._last_end
            self._last_end = now

    def describe(self) -> str:
        """Return the total and the stages in one line."""
        stages = ", ".join(f"{stage} {seconds:.1f} s" for stage, seconds in self.seconds.items())
        return f"started in {sum(self.seconds.values()):.1f} s: {stages}"


def serve_manifest(
    file: Path,
    listen: Listen,
    profiles: Sequence[Path],
    *,
    verbose: bool,
    quick: bool,
    shows_plan: bool,
    data: SampleFile | None,
    watch: bool,
    on_planned: Callable[[Deployment], None],
    on_ready: Callable[[Deployment, str], None],
) -> None:
    """Serve a manifest until Ctrl-C, SIGTERM or the runtime's exit. `on_ready` also receives the server's URL.

    With `quick`, missing profiles are only estimated, and engines are tuned while the server runs. With `watch`,
    changes of the manifest are applied live. See `prepare_planning` for `shows_plan`.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the runtime failed to start.
    """
    timer = StartupTimer()
    timer.end(Stage.IMPORTS)
    require_free_port(listen.host, listen.port)
    with (
        raise_on_sigterm(),
        suppress(Terminated),
        create_update_file() if watch else nullcontext() as updates,
        ExitStack() as startup,
        ExitStack() as cleanup,
    ):
        startup.enter_context(summarize_messages(f"starting {file}", verbose=verbose))
        prepared = prepare_planning(file, profiles, quick=quick, data=data, shows_plan=shows_plan)
        timer.end(Stage.PROFILING)
        deployment = _plan_deployment(prepared, listen)
        on_planned(deployment)
        timer.end(Stage.PLANNING)
        plan = deployment.plan
        fetch_missing(members_to_load(prepared.ensemble, prepared.digests, plan))
        watcher = None if updates is None else ManifestWatcher(file, prepared, plan, deployment.config, updates)
        is_ready = Event()
        log = _STDERR
        if not verbose:
            forwarder = LogForwarder(partial(filter_startup_log, is_ready=is_ready))
            log = cleanup.enter_context(closing(forwarder)).descriptor
        level = "INFO" if verbose else "WARNING"
        tuning = Tuning.WHILE_SERVING if quick else Tuning.BEFORE_SERVING
        runtime = cleanup.enter_context(
            RuntimeProcess(deployment.config, log=log, log_level=level, updates=updates, tuning=tuning, is_last=True)
        )
        runtime.wait_until_ready(on_loading=partial(timer.end, Stage.RUNTIME))
        timer.end(Stage.LOADING)
        detail(timer.describe())
        _report_pending_work(runtime, is_provisional=deployment.is_provisional)
        on_ready(replace(deployment, startup_seconds=timer.seconds), runtime.url)
        is_ready.set()
        startup.close()
        calls = CallReport(runtime)
        cleanup.callback(calls.show)
        if watcher is not None:
            watcher.run(runtime)
        while not runtime.wait(REPORT_SECONDS):
            calls.show_if_changed()


def _report_pending_work(runtime: RuntimeProcess, *, is_provisional: bool) -> None:
    """Report what the start has left for later: autotuning, and full profiles."""
    with suppress(ServerUnreachableError, ServerRefusedError):  # it may require an API key
        untuned = runtime.read_statistics().get("update", {}).get("tuning")
        if untuned:
            detail(f"autotuning {format_names(untuned)} in the background; the reference models serve until then")
    if is_provisional:
        note("the plan is provisional; `ensemblectl profile` refines it for the next start")


def _plan_deployment(prepared: PlanningInput, listen: Listen) -> Deployment:
    rate = None
    if prepared.is_nominal:
        plan = build_nominal_plan(prepared.problem)
    elif (measured := load_measured_plan(prepared)) is not None:
        plan, rate = measured.plan, measured.rate
    else:
        plan = find_best_plans(prepared.problem)[0]
    return Deployment(plan, rate, local_runtime_config(prepared, plan, listen), prepared.is_provisional)


class CallReport:
    """Reads the calls from the statistics of a running server."""

    def __init__(self, runtime: RuntimeProcess) -> None:
        self._runtime = runtime
        self._shown: dict[str, float] = {}

    def show(self) -> None:
        """Log the shares since the start."""
        self._log(self._read_calls())

    def show_if_changed(self) -> None:
        """Log the shares if one of them is new, or differs from the one that was logged."""
        calls = self._read_calls()
        for member, outcomes in calls.items():
            share = measure_accelerated_share(outcomes)
            if member not in self._shown or abs(share - self._shown[member]) >= _MIN_CHANGE:
                self._log(calls)
                return

    def _read_calls(self) -> Mapping[str, Calls]:
        try:
            calls: Mapping[str, Calls] = self._runtime.read_statistics().get("calls", {})
        except (ServerUnreachableError, ServerRefusedError):  # it has exited, or requires an API key
            return {}
        return calls

    def _log(self, calls: Mapping[str, Calls]) -> None:
        groups: dict[str, list[str]] = {}
        for member, outcomes in calls.items():
            self._shown[member] = measure_accelerated_share(outcomes)
            groups.setdefault(_describe_calls(outcomes), []).append(member)
        for description, members in groups.items():
            note(f"{format_names(members)}: {description}")


def _describe_calls(calls: Calls) -> str:
    share = f"{measure_accelerated_share(calls):.0%} of the calls were accelerated"
    reason = find_main_reason(calls)
    return share if reason is None else f"{share}; the main reason for the own method is `{reason}`"


def _read_process_start() -> float:
    """Return the time at which this process started, on the monotonic clock."""
    try:
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:  # not Linux, which device discovery reports
        return time.monotonic()
    started = int(fields[_START_TICKS_FIELD]) / os.sysconf("SC_CLK_TCK")
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - started
    return time.monotonic() - age
