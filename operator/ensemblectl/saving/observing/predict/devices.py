"""Decides where the GPU work of a `predict` is served, and describes that for the report.

Nearly every function moves tensors to its models' GPU, and averages their outputs there. That much runs as fast on a
CPU, where many cheap workers fill the batches of the members' cells. Any more keeps the whole function on a GPU.
"""

from __future__ import annotations

import math
import sys
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from ensemble_runtime.config.transforms.functions import GpuNeeds
from ensemble_runtime.models.modules.conventions import read_tf32_flags
from ensemble_runtime.programs.functions.layout import GpuLayout
from ensemblectl.saving.observing.module_observer import ModuleObserver
from ensemblectl.saving.observing.observation import Observation
from ensemblectl.saving.observing.predict.modules import ModulePlan
from ensemblectl.saving.observing.results import compute_results, name_program
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.reading.definition import Definition
from ensemblectl.saving.reading.gpu_state import list_other_gpu_libraries
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.plain import PlainEnsemble
from ensemblectl.util.messages import format_names

if TYPE_CHECKING:
    from ensemblectl.saving.observing.predict.gpu_use import GpuUse

MIN_RESERVED_ROWS = 2
_TIMED_RECORDS = 8
_MAX_LIGHT_VALUES = 2**20
"""A record's own operators may process so many values on a CPU, which is a few passes over a photo of 224 x 224."""
_LIGHT_PASSES = 2
"""They may also pass so often over the models' arguments and outputs, as flips do. A worker copies those anyway."""
_MEMORY_HEADROOM = 1.25
"""torch's allocator fragments its memory."""
_MEMORY_STEP_MIB = 64
"""The memory is rounded up to this, and gets one more step for the workspaces of cuBLAS."""
_GRAPH_HEADROOM = 2
_GRAPH_MIB = 128
"""For the graphs of a module's other shapes."""


def may_use_gpu() -> bool:
    """Return whether torch has initialized CUDA."""
    torch = sys.modules.get("torch")
    return torch is not None and bool(torch.cuda.is_initialized())


def count_reserved_rows(rows: int) -> int:
    """Return how many of the last runs of a function with side effects go to `find_gpu_use`."""
    return min(max(MIN_RESERVED_ROWS, rows // 3), 2 * _TIMED_RECORDS)


def find_gpu_use(
    definition: Definition,
    sample: Sample,
    progress: Progress,
    modules: ModuleObserver,
    *,
    runs_once: bool,
    is_project: bool,
) -> GpuUse | None:
    """Return what some records compute on GPUs, or None. With `runs_once`, other records are timed than observed."""
    if not may_use_gpu():
        return None
    from ensemblectl.saving.observing.predict.gpu_use import observe_gpu_use  # it imports torch

    progress.show("observing the use of the GPU")
    assert definition.combine is not None
    compute = partial(compute_results, PlainEnsemble(definition), definition.combine)
    records = [partial(compute, sample.take([row])) for row in range(len(sample.records))]
    observed, timed = (records[::2], records[1::2]) if runs_once else (records, records[:_TIMED_RECORDS])
    models = {model.name: model.original for model in definition.models}
    function = None if is_project else definition.combine
    modules.watches_effects = runs_once
    use = observe_gpu_use(function, models, observed, timed, modules)
    return use if use.devices else None


def explain_own_gpu_work(use: GpuUse | None) -> str | None:
    """Return why the function's own code needs a GPU, or None."""
    if use is None:
        return None
    if use.is_opaque:
        return "its operators cannot be observed"
    if use.has_own_weights:
        return "a model that `members` does not name runs on the GPU"
    if use.foreign_operator is not None:
        return f"its own code runs the operator {use.foreign_operator} on the GPU"
    if use.own_values > _MAX_LIGHT_VALUES + _LIGHT_PASSES * use.passed_values:
        return f"its own code processes {use.own_values:,} values of a record on the GPU"
    return None


def explain_unplanned_gpu_work(use: GpuUse, plan: ModulePlan) -> str | None:
    """Return why a named model would leave its GPU, or None."""
    unplanned = sorted(use.models - plan.modules.keys())
    if not unplanned:
        return None
    cause = plan.obstacles.get(unplanned[0], "the function does not call it as a torch module")
    return f"'{unplanned[0]}' runs on the GPU, and gets no member: {cause}"


def describe_program(definition: Definition, use: GpuUse | None) -> Definition:
    """Return the definition with the state in which its function has used its GPUs."""
    assert definition.predict is not None
    changes = {}
    if use is not None:
        gpu = GpuLayout(tf32_flags=read_tf32_flags(), uses_other_gpus=use.devices != {0})
        changes = {"gpu": gpu, "widens_halves": bool(use.precisions)}
    return replace(definition, predict=definition.predict.model_copy(update=changes))


def measure_busy_seconds(definition: Definition, sample: Sample) -> float:
    """Return the time in which the kernels of the first record run, or 0 if that is unknown."""
    from ensemblectl.saving.observing.predict import gpu_use  # it imports torch

    assert definition.combine is not None
    run = partial(compute_results, PlainEnsemble(definition), definition.combine, sample.take([0]))
    return gpu_use.measure_busy_seconds(run)


def place_on_gpus(observation: Observation, use: GpuUse, reason: str, busy_seconds: float) -> Observation:
    """Return the observation of a function without members, whose workers run on GPUs."""
    (placeholder,) = observation.plain.definition.models
    assert placeholder.mode is not None
    placeholder.mode.seen_gpu = "cuda"  # it becomes a torch member, which the planner may put on a GPU

    steps = math.ceil(_MEMORY_HEADROOM * use.memory_bytes / 2**20 / _MEMORY_STEP_MIB) + 1
    needs = GpuNeeds(
        memory_mib=steps * _MEMORY_STEP_MIB + (_count_graph_mib(use) if observation.modules else 0),
        record_ms=_round_milliseconds(use.record_seconds),
        busy_ms=_round_milliseconds(min(busy_seconds, use.record_seconds)) or None,
    )
    placement = (
        f"the workers run on GPUs with all models, in your own precision, because {reason}; each gets "
        f"{needs.memory_mib:,} MiB beside its CUDA context"
    )
    return replace(observation, gpu=needs, placement=placement, warnings=[*observation.warnings, *_warn_of_libraries()])


def _count_graph_mib(use: GpuUse) -> int:
    """The graphs of modules that run side by side keep their activations, which an eager record frees in turn."""
    return math.ceil((len(use.models) + 1) * _GRAPH_HEADROOM * use.peak_bytes / 2**20) + len(use.models) * _GRAPH_MIB


def _round_milliseconds(seconds: float) -> float:
    return float(f"{1000 * seconds:.2g}")


def place_on_cpus(observation: Observation, use: GpuUse | None, *, allows_gpus: bool) -> Observation:
    """Return the observation with a description of the devices, and a warning for all that leaves a GPU."""
    warnings = [*observation.warnings, *_warn_of_libraries()]
    if use is None:
        return replace(observation, warnings=warnings)
    if not allows_gpus:
        warnings.append(f"{name_program()} uses a GPU, but runs on CPUs, because `devices.kinds` allows no GPU")
        return replace(observation, warnings=warnings)

    if use.own_operators:
        operators = format_names(name for name, _ in use.own_operators.most_common())
        warnings.append(
            f"{name_program()}: its own operators ({operators}; {use.own_values:,} values a record) move from the GPU "
            f"to the CPU; to keep all on the GPU, without batches across records, pass "
            f"{'no `members`' if observation.plain.definition.project is None else '--member none'}"
        )
    names = format_names(sorted(use.models))
    placement = f"the workers run on CPUs, and the calls of {names} go to cells, which batch them on GPUs"
    return replace(observation, placement=placement, warnings=warnings)


def _warn_of_libraries() -> list[str]:
    consequence = "may be served on the CPU, because only torch's use of a GPU is observed"
    return [f"{name} has loaded its GPU code, but {consequence}" for name in list_other_gpu_libraries()]
