"""Finds the installed engines, and applies them to a member's model."""

from __future__ import annotations

import fnmatch
import logging
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.tolerances import get_rounding_tolerance
from ensemble_runtime.config import Device, DeviceKind, Member, TensorSpec
from ensemble_runtime.config.capacity.sizes import has_large_rows
from ensemble_runtime.data.storage.artifacts import ArtifactCache
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.migrations.engines import migrate_engine_pattern
from ensemble_runtime.models.backends.attributes import STANDBY_MODEL_BYTES, read_attributes
from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.backends.checks import find_working_length, make_batch, summarize_error
from ensemble_runtime.models.backends.wrappers import FixedBatchModel
from ensemble_runtime.models.devices.binding import thread_count
from ensemble_runtime.models.engines.autotune import ModelBenchmark, autotune
from ensemble_runtime.models.engines.base import (
    LARGE_MODEL_BYTES,
    SMALL_MODEL_BYTES,
    Candidate,
    Engine,
    ModelTarget,
    Tuner,
)
from ensemble_runtime.models.engines.decisions import StoredDecision
from ensemble_runtime.models.engines.guard import GuardedModel, pad_batches, unwrap_engine
from ensemble_runtime.models.engines.tuning_cache import REFERENCE, TuningCache
from ensemble_runtime.util.registry import Registry

logger = logging.getLogger(__name__)

ENGINES: Registry[type[Engine[Any, Any]]] = Registry("ensembles.engines")
UNAVAILABLE_MESSAGE = "member '%s': runs without engine '%s': %s"

_VERIFIED_SHAPES = ((1, 8), (3, 5), (3, 5), (2, 8))
"""Batch sizes and variable lengths. One repeats, because JIT compilers specialize on the second call of a shape."""
_SLOW_MODEL_SHAPES = ((1, 8), (2, 8))
_SINGLE_ROW_SHAPES = ((1, 8), (1, 8), (1, 8))
_CPU_SIZES, _GPU_SIZES = (1, 8), (8,)
_LONG_BATCH_SECONDS = 0.02
"""If one row takes longer than this, a larger batch takes no less per row, and timing it only delays the start."""


def load_engine(name: str) -> Engine[Any, Any]:
    """Import and create the engine that is registered under a name."""
    return ENGINES.load(name)(name)


def find_candidates(member: Member, model: Model, kind: str, target: object) -> list[Candidate[Any]]:
    """Return the engines of a kind that apply to the target and that the member allows, in the order to try them.

    Only engines of the model's framework are imported. A model without a ``framework`` attribute has none.
    """
    prefix = f"{read_attributes(model).framework}.{kind}."
    engines = []
    for name in ENGINES.list_names():
        if not name.startswith(prefix) or not member.allows_engine(name):
            continue
        try:
            engine = load_engine(name)
            if engine.applies(target):
                engines.append(engine)
            elif reason := engine.explain_unavailable(target):
                logger.warning(UNAVAILABLE_MESSAGE, member.name, name, reason)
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
    if settings is None:
        return
    for entry in (*(settings.pin or ()), *(settings.disable or ())):
        if not fnmatch.filter(names, migrate_engine_pattern(entry)):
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
    cache = cache or TuningCache()
    kind = "gpu" if device.kind is DeviceKind.GPU else "cpu"
    artifacts = open_artifacts(member, path, (*inputs, *outputs), device)
    target = ModelTarget(member, model, path, inputs, outputs, device, artifacts=artifacts)
    model = _apply_engines(target, kind, cache)
    model = _apply_engines(replace(target, model=model), "pipeline", cache)
    return pad_batches(model, cache) if kind == "gpu" and not isinstance(model, FixedBatchModel) else model


def _apply_engines(target: ModelTarget, kind: str, cache: TuningCache) -> Model:
    candidates = find_candidates(target.member, unwrap_engine(target.model), kind, target)
    if not candidates:
        return target.model
    tuners = (candidate.tuner for candidate in candidates if candidate.tuner is not None)
    select: Tuner = next(tuners, _select_engine)
    return select(target, candidates, cache)


def open_artifacts(
    member: Member, path: Path, tensors: Sequence[TensorSpec], device: Device, extra_key: str = ""
) -> ArtifactCache:
    """Return the cache for a member's model file with these inputs and outputs, on this type of device."""
    settings = member.model_dump_json(exclude={"name", "model", "prepare", "weight", "shadow", "engines"})
    context = device.type, thread_count(device), settings, [spec.model_dump_json() for spec in tensors]
    return ArtifactCache(path, repr(context) + extra_key)


def _select_engine(target: ModelTarget, candidates: Sequence[Candidate[Model]], cache: TuningCache) -> Model:
    """Autotune a member, or repeat the decision that an earlier start on the same kind of CPU has stored."""
    subject = f"member '{target.member.name}'"
    stored = StoredDecision(target.artifacts, target.member, target.device, candidates, target.file_bytes)
    delays_start = any(candidate.delays_start for candidate in candidates)
    if delays_start and stored.try_postponing(subject, cache):
        return target.model
    benchmark = _create_benchmark(target)
    benchmark.scales = stored.scales
    choices = autotune(subject, target.model, stored.candidates, benchmark, cache=cache, known=stored.engines)
    choice = next(iter(choices.values()))
    selected = choice.result
    if choice.engine != REFERENCE and target.is_limited_to_single_rows:
        selected = FixedBatchModel(selected, 1)  # no other batch size has been verified
    model = benchmark.guard(subject, [choice], selected, target.model, cache)
    if choice.engine != REFERENCE and target.artifacts.is_enabled:
        try:
            load_engine(choice.engine).store(target, choice.result)
        except Exception as error:  # the engine serves all the same
            logger.info("%s: cannot cache the compiled model: %s", subject, summarize_error(error))
    stored.save(choices, benchmark.scales, cache)
    if isinstance(model, GuardedModel):
        model.reference = _put_on_standby(target)
    return model


def _put_on_standby(target: ModelTarget) -> Model:
    """Return the reference model in the form that needs the least memory, now that an engine computes the batches."""
    stand_by = read_attributes(target.model).stand_by
    if stand_by is None or target.device.kind is not DeviceKind.CPU or target.file_bytes < STANDBY_MODEL_BYTES:
        return target.model
    stand_by()
    # The activations of a whole batch would come on top of the engine's, which are all that a profile measures.
    has_fixed_shapes = all(spec.fixed for spec in (*target.inputs, *target.outputs))
    can_run_single_rows = has_fixed_shapes and not target.member.rows_interact
    return FixedBatchModel(target.model, 1) if can_run_single_rows else target.model


def _create_benchmark(target: ModelTarget) -> _MemberBenchmark:
    on_cpu, is_fixed = target.device.kind is DeviceKind.CPU, all(spec.fixed for spec in target.inputs)
    runs_rows_alone = is_fixed and has_large_rows((*target.inputs, *target.outputs))
    is_slow = runs_rows_alone or (on_cpu and is_fixed and target.file_bytes >= LARGE_MODEL_BYTES)
    usual_sizes = _CPU_SIZES if on_cpu else _GPU_SIZES
    shapes: Sequence[tuple[int, int]] = _SLOW_MODEL_SHAPES if is_slow else _VERIFIED_SHAPES
    if target.is_limited_to_single_rows:
        shapes = _SINGLE_ROW_SHAPES
    lengths = {length: find_working_length(target.model, target.inputs, length) for length in dict(shapes).values()}
    benchmark = _MemberBenchmark(
        target.model,
        target.inputs,
        [(size, lengths[length]) for size, length in shapes],
        (1,) if runs_rows_alone else usual_sizes,
        get_rounding_tolerance(target.member.precision, target.device.kind),
        max_seconds=_LONG_BATCH_SECONDS,
        is_slow=is_slow,
        checks_indices=on_cpu,
    )
    benchmark.uses_cpu_time = on_cpu and thread_count(target.device) == 1 and target.file_bytes >= SMALL_MODEL_BYTES
    return benchmark


class _MemberBenchmark(ModelBenchmark):
    def verify(self, result: Model, tolerance: float | None) -> str | None:
        """See `Benchmark.verify`."""
        emulate = read_attributes(result).emulate
        if emulate is not None:  # synthetic rows may exceed calibrated ranges
            emulation = replace(self, reference=emulate())
            emulation.record_cases(tolerances.SIMILAR_ROWS.relative)
            return ModelBenchmark.verify(emulation, result, tolerances.EMULATED_INT8.relative)
        return super().verify(result, tolerance)

    def warm_up(self, result: Model) -> None:
        """Run the verification shapes, so that a JIT compiler specializes as it did when it was timed."""
        if self.is_slow:
            return
        random = np.random.default_rng(0)
        for size, length in self.shapes:
            result.predict(make_batch(self.inputs, size, length, random))
