"""The reference of a program that keeps its GPU is its own result there, within its own rounding."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ensemble_runtime.checks import tolerances
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.observation import Workspace
from ensemblectl.saving.observing.predict.modules import ModulePlan, PlannedModule
from ensemblectl.saving.observing.results import compare_results
from ensemblectl.saving.reading.definition import Definition
from ensemblectl.saving.reading.plain_results import Result

if TYPE_CHECKING:
    from ensemblectl.saving.observing.predict.gpu_use import GpuUse


@dataclass(frozen=True)
class GpuRun:
    """How a program that has used a GPU is observed there."""

    tolerance: float
    plan: ModulePlan
    has_cells: bool
    """Whether the modules become members. Otherwise the workers run them, on GPUs of their own."""


def find_gpu_tolerance(workspace: Workspace, definition: Definition, expected: Sequence[Result], use: GpuUse) -> float:
    """Return the measured tolerance of the results, or else the usual one for the program's precision."""
    from ensemblectl.saving.observing.predict.noise import measure_tolerance  # it imports torch

    usual = tolerances.HALF.relative if use.precisions else tolerances.TF32.relative
    if workspace.ledger.has_side_effects:
        return usual
    workspace.progress.show("measuring the rounding on the GPU")
    return measure_tolerance(definition, workspace.sample, expected) or usual


def describe_modules(modules: Mapping[str, PlannedModule], plan: ModulePlan, gpu: GpuRun | None) -> dict[str, str]:
    """Return `SaveReport.modules`."""
    if gpu is None:
        return dict.fromkeys(modules, "on a GPU, the module itself runs in shared batches")
    notes = {name: f"runs as it is, because {obstacle}" for name, obstacle in plan.obstacles.items()}
    place = "in a cell, in shared batches" if gpu.has_cells else "in each worker, as a CUDA graph where it allows one"
    return notes | dict.fromkeys(modules, f"the module itself runs {place}")


def compare_on_gpu(expected: Sequence[Result], traced: Sequence[Result], gpu: GpuRun, warnings: list[str]) -> float:
    """Return the largest difference between the reference and its copy, which computes on the same GPU."""
    tolerance = tolerances.Tolerance(gpu.tolerance, is_measured=True)
    if gpu.tolerance >= tolerances.INCOMPARABLE:
        warnings.append("rounding on the GPU changes whole results, so only the outputs of the modules are compared")
    differing, largest = compare_results(expected, traced, tolerance)
    if differing > tolerance.count_allowed_outliers(len(expected)):
        raise SaveError(
            f"the stored copy gives other results for {differing} of {len(expected)} records than its rounding of "
            f"{gpu.tolerance:.2g} explains; the code may rely on earlier records, or on a file that is not stored"
        )
    return largest
