"""Finds the installed engines, and applies them to a member's model."""

from __future__ import annotations

import fnmatch
import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.backends.base import Model
from ensemble_runtime.backends.checks import random_rows, summarize_error
from ensemble_runtime.backends.wrappers import FixedBatchModel
from ensemble_runtime.config import Device, DeviceKind, Member, TensorSpec
from ensemble_runtime.engines.autotune import ModelBenchmark, autotune, sole_result
from ensemble_runtime.engines.base import Candidate, Engine, ModelTarget
from ensemble_runtime.engines.guard import PaddedModel
from ensemble_runtime.engines.tuning_cache import TuningCache
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.util.registry import Registry

logger = logging.getLogger(__name__)

ENGINES: Registry[type[Engine[Any, Any]]] = Registry("ensembles.engines")

_VERIFIED_SHAPES = ((1, 8), (3, 5), (3, 5), (2, 8))
"""Batch sizes and variable lengths. One repeats, because JIT compilers specialize on the second call of a shape."""
_CPU_SIZES, _GPU_SIZES = (1, 8), (8,)
_LONG_BATCH_SECONDS = 0.02
"""If one row takes longer than this, a larger batch takes no less per row, and timing it only delays the start."""
_FP32_TOLERANCE, _HALF_TOLERANCE = 1e-3, 5e-2


def load_engine(name: str) -> Engine[Any, Any]:
    """Import and create the engine that is registered under a name."""
    return ENGINES.load(name)(name)


def find_candidates(member: Member, model: Model, kind: str, target: object) -> list[Candidate[Any]]:
    """Return the engines of a kind that apply to the target and that the member allows, in the order to try them.

    Only engines of the model's framework are imported. A model without a ``framework`` attribute has none.
    """
    prefix = f"{getattr(model, 'framework', None)}.{kind}."
    engines = []
    for name in ENGINES.list_names():
        try:
            if name.startswith(prefix) and member.allows_engine(name) and (engine := load_engine(name)).applies(target):
                engines.append(engine)
        except Exception as error:  # a broken plug-in or a missing library must not prevent serving
            logger.warning("engine '%s' is unavailable: %s", name, summarize_error(error))
    candidates = [engine.bind(target) for engine in sorted(engines, key=lambda engine: (engine.priority, engine.name))]
    return [replace(each, max_time_ratio=None) if member.is_engine_pinned(each.name) else each for each in candidates]


def check_engine_names(member: Member) -> None:
    """Check that each entry of a member's `engines` names an installed engine.

    Raises:
        ModelInvalidError: An entry matches none.
    """
    names, settings = ENGINES.list_names(), member.engines
    for entry in (*(settings.pin or ()), *(settings.disable or ())) if settings else ():
        if not fnmatch.filter(names, entry):
            raise ModelInvalidError(f"`engines`: '{entry}' matches no engine; expected one of {', '.join(names)}")


def optimize_model(
    model: Model,
    member: Member,
    path: Path,
    inputs: tuple[TensorSpec, ...],
    outputs: tuple[TensorSpec, ...],
    device: Device,
    cache: TuningCache | None = None,
) -> Model:
    """Return the fastest equivalent of a member's reference model on its device, which may be the model itself.

    Raises:
        ModelInvalidError: The member's `engines` names an unknown engine.
    """
    check_engine_names(member)
    kind, sizes = ("gpu", _GPU_SIZES) if device.kind is DeviceKind.GPU else ("cpu", _CPU_SIZES)
    target = ModelTarget(member, model, path, inputs, outputs, device)
    candidates: list[Candidate[Model]] = find_candidates(member, model, kind, target)
    if candidates:
        subject, tolerance = f"member '{member.name}'", _FP32_TOLERANCE if member.precision.full else _HALF_TOLERANCE
        benchmark = _MemberBenchmark(model, inputs, _VERIFIED_SHAPES, sizes, tolerance, max_seconds=_LONG_BATCH_SECONDS)
        choices = autotune(subject, model, candidates, benchmark, cache=cache)
        model = benchmark.guard(subject, choices.values(), sole_result(choices), model, cache)
    return PaddedModel(model) if kind == "gpu" and not isinstance(model, FixedBatchModel) else model


class _MemberBenchmark(ModelBenchmark):
    def warm_up(self, result: Model) -> None:
        """Run the verification shapes, so that a JIT compiler specializes as it did when it was timed."""
        random = np.random.default_rng(0)
        for size, length in self.shapes:
            result.predict([random_rows(spec, size, length, random) for spec in self.inputs])
