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
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.functions.predict.methods import CALL
from ensemblectl.saving.errors import DependenceError, SaveError, UnconvertedError
from ensemblectl.saving.observing.observation import Observation, Workspace
from ensemblectl.saving.observing.observer import observe_program
from ensemblectl.saving.observing.predict import devices
from ensemblectl.saving.observing.predict.ensemble import PredictEnsemble
from ensemblectl.saving.observing.predict.planning import PlannedMember, plan_members, plan_placeholder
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
        from ensemblectl.saving.observing.predict.torch_state import preserve_modules  # it imports torch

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
    kept_use = use if workspace.allows_gpus else None

    reason = _explain_whole_function(definition, kept_use)
    if reason is None:
        # The members must be built from the models as they are pickled, and the function may have changed them.
        current = replace(definition, models=read_models({model.name: model.original for model in definition.models}))
        devices.keep_precisions(current.models, kept_use)
        cleanup.enter_context(preserve_user_state(current))
        try:
            observation = _observe(workspace, current, expected, recording)
        except DependenceError:
            raise
        except SaveError as error:
            reason = str(error)
            _reject_wrappers(definition, {model.name: reason for model in definition.models})
        else:
            reason = devices.explain_unplanned_gpu_work(kept_use, observation.planned_models)
            if reason is None:
                return devices.place_on_cpus(observation, use, allows_gpus=workspace.allows_gpus)

    observation = _observe(workspace, devices.describe_program(definition, use), expected, recording)
    if kept_use is not None:
        return devices.place_on_gpus(observation, kept_use, reason)
    may_have_estimators = definition.allows_engines and "sklearn.base" in sys.modules  # see `SaveReport.estimators`
    outcome = "no model has a member" if may_have_estimators else "every model runs as it is"
    observation = replace(observation, calls={_name_placeholder(definition): f"{outcome}, because {reason}"})
    return devices.place_on_cpus(observation, use, allows_gpus=workspace.allows_gpus)


def _name_placeholder(definition: Definition) -> str:
    """Return the name of the only member, if no call is planned."""
    return "app" if definition.is_app else "predict"


def _reject_wrappers(definition: Definition, causes: Mapping[str, str]) -> None:
    """Raise `UnconvertedError` for those of some models without planned calls that have networks within them."""
    wrappers = () if definition.project is None else definition.project.wrappers
    rejected = {name: cause for name, cause in causes.items() if name in wrappers}
    if rejected:
        raise UnconvertedError(rejected)


def _explain_whole_function(definition: Definition, use: GpuUse | None) -> str | None:
    """Return why no call is planned, if that is known before any is traced."""
    project = definition.project
    if not definition.models:
        return "`members` names no model" if project is None else project.reason
    if project is not None and use is not None and use.precisions:  # a worker on a CPU would not recognize them
        return "its models compute in 16 bits"
    return devices.explain_own_gpu_work(use)


def _provide_reference(workspace: Workspace, definition: Definition) -> ReferenceResults:
    if definition.project is not None:
        return ReferenceResults(definition.project.results, definition.project.varying)
    with record_opened_files(workspace.captures.files):
        return run_reference(definition, workspace.sample, workspace.progress, workspace.ledger)


def _observe(workspace: Workspace, base: Definition, expected: Sequence[Result], recording: Recording) -> Observation:
    """Raise `SaveError` with the reason, if `base` has models and no member can compute any of their calls."""
    assert base.combine is not None and base.predict is not None
    try:
        program_class = ProgramCopy if base.project is None else ImportedProgram
        program = program_class(base.combine, base.models, widens_halves=base.predict.widens_halves)
    except Exception as error:  # loading runs the methods of the user's objects
        raise SaveError(summarize_error(error).removeprefix("SaveError: ")) from error
    started = time.monotonic()
    traces = recording.provide_traces(workspace, base, program, len(expected))
    if workspace.ledger.has_side_effects:
        base, expected, traces = mask_varying(base, expected, traces)
    record_seconds = max((time.monotonic() - started) / len(traces), min(trace.seconds for trace in traces))
    warnings = list(_describe_varying(base))
    drift = 0.0
    if workspace.ledger.has_independent_results:
        drift = _measure_drift(base.models, expected[: len(traces)], [trace.results[0] for trace in traces], warnings)
    obstacles: dict[str, str] = {}
    for trace in traces:
        obstacles = dict(trace.obstacles) | obstacles
    obstacles |= program.unsuitable
    members = _plan_members(base, program, traces, obstacles)

    plain = PredictEnsemble(base, program, members)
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
        planned_models={member.pattern.call.model for member in members}.difference(obstacles),
        costs=recording.measure_costs(traces, len(members)) if plain.is_sealed else None,
    )


def _describe_varying(definition: Definition) -> Iterator[str]:
    if definition.varying:
        names = format_names(".".join(keys) for keys in definition.varying)
        yield f"{names}: this part of the result changes with each call, so it is served, but never compared"


def _plan_members(
    base: Definition, program: ProgramCopy, traces: Sequence[ProgramTrace], obstacles: Mapping[str, str]
) -> list[PlannedMember]:
    if not program.models:
        return [plan_placeholder(_name_placeholder(base), len(traces))]
    models = {name: model for name, model in program.originals.items() if name not in program.unsuitable}
    members = plan_members(models, [trace.calls for trace in traces])
    unplanned = program.models.keys() - {member.pattern.call.model for member in members}
    _reject_wrappers(base, {name: obstacles.get(name, "its calls fit no member") for name in unplanned})
    if not members:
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
