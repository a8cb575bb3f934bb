"""Measures how far rounding on a GPU moves a program's results. The caller has checked that torch is imported.

Two processes, two GPUs or two batch sizes may choose different kernels, whose results then differ in their last bits.
With TF32 or 16 bits, that is far more than in FP32. The same program in strict FP32 shows how much.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.tolerances import Tolerance
from ensemble_runtime.models.devices.placement import Placement, apply_placement
from ensemble_runtime.models.modules.conventions import Convention
from ensemble_runtime.models.modules.noise import widen_weights
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.results import compare_results, compute_results
from ensemblectl.saving.reading.definition import Definition
from ensemblectl.saving.reading.plain_results import Result
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.plain import PlainEnsemble

_MAX_RECORDS = 16


def measure_tolerance(definition: Definition, sample: Sample, expected: Sequence[Result]) -> float | None:
    """Return the tolerance of the results, or None if the program does not run in FP32."""
    assert definition.combine is not None
    expected = expected[:_MAX_RECORDS]
    plain = PlainEnsemble(definition)
    strict = []
    try:
        with _compute_strictly([model.original for model in definition.modules]):
            for row in range(len(expected)):
                strict += compute_results(plain, definition.combine, sample.take([row]))
    except SaveError:
        return None

    noise = tolerances.FP32.relative / tolerances.NOISE_FACTOR
    while noise <= tolerances.MAX_MEASURED:
        differing, _ = compare_results(expected, strict, Tolerance(noise))
        if differing <= Tolerance(noise, is_measured=True).count_allowed_outliers(len(expected)):
            return tolerances.scale_noise(noise, tolerances.FP32.relative)
        noise *= 2
    return tolerances.INCOMPARABLE


@contextmanager
def _compute_strictly(modules: Sequence[Any]) -> Iterator[None]:
    with ExitStack() as stack:
        stack.enter_context(Convention(tf32_flags=(False, False)).apply(torch.device("cuda")))
        for module in modules:
            stack.enter_context(widen_weights(module))
        stack.enter_context(apply_placement(Placement("cuda", widens_halves=True)))
        # Every form of autocast enables itself through this function.
        stack.callback(setattr, torch, "set_autocast_enabled", torch.set_autocast_enabled)
        torch.set_autocast_enabled = lambda *_: None
        yield
