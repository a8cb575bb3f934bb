"""Observes a `predict` or an app, first with members for the calls of its models, and then if necessary without.

Members only make the function faster. So whatever keeps a call from fitting one becomes a reason in the report, and
not an error. The reference is always the user's own function on the user's own objects.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.requests import RecordCosts
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.functions.predict.methods import CALL
from ensemblectl.saving.errors import DependenceError, SaveError, UnconvertedError
from ensemblectl.saving.observing.observation import Observation, Workspace
from ensemblectl.saving.observing.observer import observe_program
from ensemblectl.saving.observing.predict import devices
from ensemblectl.saving.observing.predict.ensemble import PredictEnsemble
from ensemblectl.saving.observing.predict.gpu_run import GpuRun, compare_on_gpu, describe_modules, find_gpu_tolerance
from ensemblectl.saving.observing.predict.modules import (
    ModulePlan,
    PlannedModule,
    explain_missing_cells,
    measure_unshared_bytes,
    plan_modules,
)
from ensemblectl.saving.observing.predict.planning import (
    PlannedMember,
    add_module_members,
    plan_members,
    plan_placeholder,
)
from ensemblectl.saving.observing.predict.programs import ImportedProgram, ProgramCopy
from ensemblectl.saving.observing.predict.recording import Recording, begin_recording, mask_varying
from ensemblectl.saving.observing.predict.reference import ReferenceResults, run_reference
from ensemblectl.saving.observing.predict.routed_runs import record_cases
from ensemblectl.saving.observing.results import compare_results
from ensemblectl.saving.observing.tracing import ProgramTrace
from ensemblectl.saving.packing.outside import record_opened_files
from ensemblectl.saving.reading.definition import Definition, Kind, LiveModel, read_models
from ensemblectl.saving.reading.plain_results import Result
from ensemblectl.saving.running.user_state import preserve_user_state
from ensemblectl.util.messages import format_names

if TYPE_CHECKING:
    from ensemblectl.saving.observing.predict.gpu_use import GpuUse


def observe_predict(
    workspace: Workspace,
    definition: Definition,
    cleanup: ExitStack,
    reference: ReferenceResults | None = None,
    recording: Recording | None = None,
) -> Observation:
    """Return the plan of a function. `cleanup` restores the user's objects, once they have been written.

    See `Arguments` for `reference` and `recording`.

    Raises:
        SaveError: The function fails, or cannot be served even on its own methods.
    """
    modules = [model.original for model in definition.models if model.kind is Kind.TORCH]
    if modules and definition.project is None:
        from ensemblectl.saving.observing.torch_state import preserve_modules  # it imports torch

        cleanup.enter_context(preserve_modules(modules))
    reference = reference or _provide_reference(workspace, definition)
    definition = replace(definition, varying=reference.varying)
    expected = [result.mask(reference.varying) for result in reference.results]

    if recording is None:
        rows, recording = begin_recording(workspace, definition, len(expected))
        expected = [expected[row] for row in rows]
        if workspace.ledger.has_side_effects:
            workspace = replace(workspace, sample=workspace.sample.take(rows))
    return _plan_function(workspace, definition, expected, recording, cleanup)


def _plan_function(
    workspace: Workspace, definition: Definition, expected: Sequence[Result], recording: Recording, cleanup: ExitStack
) -> Observation:
    """Return the plan with members, or else that in which every model runs as it is."""
    use = recording.gpu_use
    if use is not None and workspace.allows_gpus:
        return _plan_on_gpu(workspace, devices.describe_program(definition, use), expected, recording, use)

    if use is not None:  # its copy runs on the CPU, and shows nothing of the calls on a GPU
        definition = replace(definition, modules=())
    reason = _explain_no_models(definition)
    if reason is None:
        # The members must be built from the models as they are pickled, and the function may have changed them.
        current = replace(definition, models=read_models({model.name: model.original for model in definition.models}))
        cleanup.enter_context(preserve_user_state(current))
        try:
            observation = _observe(workspace, current, expected, recording)
        except DependenceError:
            raise
        except SaveError as error:
            reason = str(error)
            _reject_wrappers(definition, {model.name: reason for model in definition.models})
        else:
            return devices.place_on_cpus(observation, use, allows_gpus=workspace.allows_gpus)

    observation = _observe(
        workspace, replace(devices.describe_program(definition, use), models=()), expected, recording
    )
    may_have_estimators = definition.allows_engines and "sklearn.base" in sys.modules  # see `SaveReport.estimators`
    outcome = "no model has a member" if may_have_estimators else "every model runs as it is"
    observation = replace(observation, calls={_name_placeholder(definition): f"{outcome}, because {reason}"})
    return devices.place_on_cpus(observation, use, allows_gpus=workspace.allows_gpus)


def _plan_on_gpu(
    workspace: Workspace, definition: Definition, expected: Sequence[Result], recording: Recording, use: GpuUse
) -> Observation:
    """Return the plan of a program that keeps its GPU. No torch model is exported, or runs on a CPU."""
    has_side_effects = workspace.ledger.has_side_effects
    plan = plan_modules(definition, workspace.observer)
    tolerance = find_gpu_tolerance(workspace, definition, expected, use)
    reason = _explain_no_models(definition) or devices.explain_own_gpu_work(use)
    reason = reason or devices.explain_unplanned_gpu_work(use, plan)
    reason = reason or explain_missing_cells(definition, workspace.observer, plan, has_side_effects=has_side_effects)
    if reason is None:
        others = [model for model in definition.models if model.kind is not Kind.TORCH]
        run = GpuRun(tolerance, plan, has_cells=True)
        try:
            observation = _observe(workspace, replace(definition, models=others), expected, recording, run)
        except DependenceError:
            raise
        except SaveError as error:
            reason = str(error)
        else:
            modules = list(plan.modules.values())
            rows = sum(module.rows for module in modules) / len(observation.plain.definition.models)
            costs = RecordCosts(use.own_seconds, rows, measure_unshared_bytes(definition, modules))
            return devices.place_on_cpus(replace(observation, costs=costs), use, allows_gpus=True)

    run = GpuRun(tolerance, plan, has_cells=False)
    observation = _observe(workspace, replace(definition, models=()), expected, recording, run)
    observation = replace(observation, costs=RecordCosts(use.record_seconds, 1.0, recording.memory_bytes))
    busy_seconds = 0.0 if has_side_effects else devices.measure_busy_seconds(definition, workspace.sample)
    return devices.place_on_gpus(observation, use, reason, busy_seconds)


def _name_placeholder(definition: Definition) -> str:
    """Return the name of the only member, if no call is planned."""
    return "app" if definition.is_app else "predict"


def _reject_wrappers(definition: Definition, causes: Mapping[str, str]) -> None:
    """Raise `UnconvertedError` for those of some models without planned calls that have networks within them."""
    wrappers = () if definition.project is None else definition.project.wrappers
    rejected = {name: cause for name, cause in causes.items() if name in wrappers}
    if rejected:
        raise UnconvertedError(rejected)


def _explain_no_models(definition: Definition) -> str | None:
    """Return why no call is planned, if that is known before any is traced."""
    if definition.models:
        return None
    return "`members` names no model" if definition.project is None else definition.project.reason


def _provide_reference(workspace: Workspace, definition: Definition) -> ReferenceResults:
    if definition.project is not None:
        return ReferenceResults(definition.project.results, definition.project.varying)
    with record_opened_files(workspace.captures.files):
        return run_reference(definition, workspace.sample, workspace.progress, workspace.ledger)


def _observe(
    workspace: Workspace, base: Definition, expected: Sequence[Result], recording: Recording, gpu: GpuRun | None = None
) -> Observation:
    """Raise `SaveError` with the reason, if `base` has models and no member can compute any of their calls."""
    assert base.combine is not None and base.predict is not None
    try:
        program = _load_program(base, keeps_gpu=gpu is not None)
    except Exception as error:  # loading runs the methods of the user's objects
        raise SaveError(summarize_error(error).removeprefix("SaveError: ")) from error
    started = time.monotonic()
    traces = _trace_calls(workspace, base, program, recording, len(expected))
    if workspace.ledger.has_side_effects:
        base, expected, traces = mask_varying(base, expected, traces)
    record_seconds = max((time.monotonic() - started) / len(traces), min(trace.seconds for trace in traces))
    warnings = list(_describe_varying(base))
    drift = _compare_copy(base, expected, traces, gpu, warnings) if workspace.ledger.has_independent_results else 0.0
    obstacles = _collect_obstacles(program, traces)
    plan = _plan_cpu_modules(workspace, base) if gpu is None else gpu.plan
    members = _plan_members(base, program, traces, obstacles, has_modules=gpu is not None and bool(plan.modules))
    members, modules = _complete_members(base, members, plan, gpu, len(traces))
    base = _add_layouts(base, modules)

    plain = PredictEnsemble(base, program, members)
    plain.takes_probes = gpu is None
    plain.prober.slowest_seconds = record_seconds
    plain.is_sealed = workspace.ledger.has_side_effects
    runs = []
    for row, trace in enumerate(traces):
        exchanges = [member.exchanges[row] for member in members]
        runs.append(plain.build_run(trace.sample, exchanges, trace.results))

    observation = observe_program(workspace, plain, runs, warnings)
    signature, clock = observation.signature, observation.clock
    if clock.results:
        clock = replace(clock, inputs=tuple(spec.name for spec in signature.inputs))
    cases, original_calls = record_cases(plain, signature, runs, traces)
    return replace(
        observation,
        clock=clock,
        warnings=[*plain.notes, *warnings],
        drift=drift,
        cases=cases,
        originals=base.models,
        calls=_describe_calls(plain, original_calls, obstacles),
        modules=[module.model for module in modules.values()],
        module_notes=describe_modules(modules, plan, gpu),
        gpu_tolerance=None if gpu is None else gpu.tolerance,
        costs=recording.measure_costs(traces, len(members)) if plain.is_sealed else None,
    )


def _trace_calls(
    workspace: Workspace, base: Definition, program: ProgramCopy, recording: Recording, count: int
) -> Sequence[ProgramTrace]:
    """Return the traces of so many records. The observer watches them too, unless it has seen each module before."""
    modules = [model.original for model in base.models if model.kind is Kind.TORCH]
    has_seen_all = all(map(workspace.observer.find, modules))
    program.observer = None if has_seen_all else workspace.observer
    traces = recording.provide_traces(workspace, base, program, count)
    program.observer = None
    return traces


def _collect_obstacles(program: ProgramCopy, traces: Sequence[ProgramTrace]) -> dict[str, str]:
    """Return the first obstacle of each model."""
    obstacles: dict[str, str] = {}
    for trace in traces:
        obstacles = dict(trace.obstacles) | obstacles
    return obstacles | program.unsuitable


def _compare_copy(
    base: Definition,
    expected: Sequence[Result],
    traces: Sequence[ProgramTrace],
    gpu: GpuRun | None,
    warnings: list[str],
) -> float:
    """Return the largest difference between the reference and the traced copy."""
    traced = [trace.results[0] for trace in traces]
    if gpu is None:
        return _measure_drift(base.models, expected[: len(traces)], traced, warnings)
    return compare_on_gpu(expected[: len(traces)], traced, gpu, warnings)


def _complete_members(
    base: Definition, members: list[PlannedMember], plan: ModulePlan, gpu: GpuRun | None, records: int
) -> tuple[list[PlannedMember], Mapping[str, PlannedModule]]:
    """Add the members of the modules that get cells. An ensemble needs one member, even if it computes nothing."""
    modules = plan.modules
    if gpu is None or gpu.has_cells:
        members, modules = add_module_members(members, modules, records)
    return members or [plan_placeholder(_name_placeholder(base), records)], modules


def _add_layouts(base: Definition, modules: Mapping[str, PlannedModule]) -> Definition:
    assert base.predict is not None
    layouts = {name: module.layout for name, module in modules.items()}
    return replace(base, predict=base.predict.model_copy(update={"modules": layouts}))


def _load_program(base: Definition, *, keeps_gpu: bool) -> ProgramCopy:
    assert base.combine is not None and base.predict is not None
    if base.project is not None:
        return ImportedProgram(base.combine, base.models, widens_halves=base.predict.widens_halves)
    return ProgramCopy(base.combine, base.models, widens_halves=base.predict.widens_halves, keeps_gpu=keeps_gpu)


def _plan_cpu_modules(workspace: Workspace, base: Definition) -> ModulePlan:
    """Return the modules of a program that has not used a GPU, for a server that has one."""
    plan = plan_modules(base, workspace.observer)
    has_side_effects = workspace.ledger.has_side_effects
    obstacle = explain_missing_cells(base, workspace.observer, plan, has_side_effects=has_side_effects)
    return plan if obstacle is None else plan.reject_all(obstacle)


def _describe_varying(definition: Definition) -> Iterator[str]:
    if definition.varying:
        names = format_names(".".join(keys) for keys in definition.varying)
        yield f"{names}: this part of the result changes with each call, so it is served, but never compared"


def _plan_members(
    base: Definition,
    program: ProgramCopy,
    traces: Sequence[ProgramTrace],
    obstacles: Mapping[str, str],
    *,
    has_modules: bool,
) -> list[PlannedMember]:
    """Return the members that compute rows. With `has_modules`, a function that has models needs none."""
    if not program.models:
        return []
    models = {name: model for name, model in program.originals.items() if name not in program.unsuitable}
    members = plan_members(models, [trace.calls for trace in traces])
    unplanned = program.models.keys() - {member.pattern.call.model for member in members}
    _reject_wrappers(base, {name: obstacles.get(name, "its calls fit no member") for name in unplanned})
    if not members and not has_modules:
        causes = [f"'{name}': {obstacle}" for name, obstacle in obstacles.items()]
        raise SaveError("; ".join(["no call of a model can be planned", *causes[:1]]))
    return members


def _measure_drift(
    models: Sequence[LiveModel], expected: Sequence[Result], traced: Sequence[Result], warnings: list[str]
) -> float:
    """Return the largest difference between the reference and its copy, which computes on the CPU in FP32."""
    is_converted = any(model.mode is not None for model in models)
    if "torch" in sys.modules:
        is_converted |= sys.modules["torch"].cuda.is_initialized()
    differing, largest = compare_results(
        expected, traced, tolerances.COMPILED_HALF if is_converted else tolerances.FP32
    )
    allowed = math.floor(tolerances.HALF.outlier_share * len(expected)) if is_converted else 0
    summary = f"{differing} of {len(expected)} records get other results from copies on the CPU"
    if differing > allowed:
        raise SaveError(f"{summary}; the code may rely on earlier records, or on its device")
    if differing:
        warnings.append(f"{summary}, which round differently than your own modules")
    return largest


def _describe_calls(
    plain: PredictEnsemble, original_calls: Mapping[str, int], obstacles: Mapping[str, str]
) -> dict[str, str]:
    assert plain.definition.predict is not None
    descriptions = {}
    pairs = list(zip(plain.definition.predict.calls, plain.definition.models, strict=True))
    pairs = [(call, model) for call, model in pairs if not model.module_digest]
    for name in plain.program.models:
        methods = {model.member: call.method for call, model in pairs if call.model == name}
        parts = list(map(_describe_method, methods.values()))
        if name in obstacles or not original_calls.keys().isdisjoint(methods):
            cause = obstacles.get(name, "they do not fit a member")
            parts.append(f"{'others' if methods else 'its calls'} run on its own method, because {cause}")
        descriptions[name] = "; ".join(parts) or "no call of it is planned, so any runs on its own method"
    return descriptions


def _describe_method(method: str) -> str:
    return "its calls are planned" if method == CALL else f"its calls of `{method}` are planned"
