"""Combines the loaded members of a fusion group into one model, which returns the outputs of all members in order."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import replace

from ensemble_runtime.checks.tolerances import get_rounding_tolerance
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.fusion import has_large_outputs
from ensemble_runtime.data.storage.artifacts import ArtifactCache
from ensemble_runtime.data.storage.cache import get_model_digest
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import find_working_length
from ensemble_runtime.models.backends.trees.model import TabularModel
from ensemble_runtime.models.backends.wrappers import PostprocessedFusedModel, strip_postprocessing
from ensemble_runtime.models.devices.binding import thread_count
from ensemble_runtime.models.engines.autotune import Choice, ModelBenchmark, Policy, autotune, is_beside_serving
from ensemble_runtime.models.engines.base import SMALL_MODEL_BYTES, Candidate
from ensemble_runtime.models.engines.decisions import StoredDecision
from ensemble_runtime.models.engines.fusion.group import FusionGroup, tuning_batch_sizes
from ensemble_runtime.models.engines.guard import (
    EngineGuard,
    GuardedModel,
    pad_batches,
    unwrap_engine,
    unwrap_reference,
)
from ensemble_runtime.models.engines.registry import find_candidates, open_artifacts
from ensemble_runtime.models.engines.trees.fusion import GroupBenchmark
from ensemble_runtime.models.engines.trees.nodes import MIN_CACHED_BYTES, TOLERANCE
from ensemble_runtime.models.engines.tuning_cache import REFERENCE, TuningCache
from ensemble_runtime.models.members.postprocess import read_outputs
from ensemble_runtime.models.members.preprocess import ColumnsModel, PreprocessedModel

_PROBE_LENGTH = 32
_LARGE_GROUP_TIME_RATIO = 1.02
"""A large group keeps one engine for all batch sizes, which may be this much slower than the members at any of them."""


class SequentialModel:
    """Runs several models one after another."""

    def __init__(self, models: Sequence[Model]) -> None:
        self._models = tuple(models)

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """Return the outputs of the first model, then those of the next; see `Model.predict`."""
        return [output for model in self._models for output in model.predict(inputs)]


class BatchSizeRouter:
    """Routes each batch to whichever of several equivalent models is fastest for its size."""

    def __init__(self, models: Mapping[int, Model]) -> None:
        """Use each model for batches up to the size that is its key."""
        self._sizes, self._models = sorted(models), [models[size] for size in sorted(models)]

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        return self._models[min(bisect_left(self._sizes, len(inputs[0])), len(self._models) - 1)].predict(inputs)


def fuse_members(group: FusionGroup, batch_size: int, cache: TuningCache | None = None) -> Model:
    """Return the fastest model that computes all members of a group, for batches of up to `batch_size` rows."""
    stripped = list(map(strip_postprocessing, group.models))
    if any(inner is not outer for inner, outer in zip(stripped, group.models, strict=True)):
        read = read_outputs(group.members[0].select_outputs(group.outputs))
        fused = fuse_members(replace(group, models=stripped, outputs=read), batch_size, cache)
        parts = [slice(index * len(read), (index + 1) * len(read)) for index in range(len(group.models))]
        return PostprocessedFusedModel(fused, group.models, parts)
    selecting = [model for model in group.models if isinstance(model, ColumnsModel)]
    if len(selecting) == len(group.models):  # they have one level, and the same `columns`
        level = replace(group, models=[model.model for model in selecting], inputs=selecting[0].given)
        return replace(selecting[0], model=fuse_members(level, batch_size, cache))
    preprocessed = [model for model in group.models if isinstance(model, PreprocessedModel)]
    if len(preprocessed) == len(group.models):
        members = [member.model_copy(update={"prepare": None}) for member in group.members]
        models = [model.model for model in preprocessed]
        downstream = replace(group, members=members, models=models, inputs=preprocessed[0].given)
        return preprocessed[0].before(fuse_members(downstream, batch_size, cache))
    if _is_tabular_on_cpu(group):
        return _autotune_tabular_group(group, batch_size, cache or TuningCache())
    return _autotune_group(group, batch_size, cache)


def fusion_candidates(group: FusionGroup) -> list[Candidate[Model]]:
    """Return the fusion engines that apply to a group whose models have no pre- or postprocessing."""
    bare = replace(group, models=list(map(unwrap_engine, group.models)))
    return find_candidates(group.members[0], bare.models[0], "fusion", bare)


def _is_tabular_on_cpu(group: FusionGroup) -> bool:
    is_tabular = all(isinstance(unwrap_engine(model), TabularModel) for model in group.models)
    return is_tabular and group.device.kind is DeviceKind.CPU


def _autotune_group(group: FusionGroup, batch_size: int, cache: TuningCache | None) -> Model:
    reference: Model = SequentialModel(group.models)
    if group.device.kind is DeviceKind.CPU and has_large_outputs(group.outputs):
        # The engines save only the overhead of calls, and verifying one would hold many rows of all members' outputs.
        return reference
    cache = cache or TuningCache()
    subject = f"fusion group of '{group.members[0].name}'"
    sizes = tuning_batch_sizes(batch_size)
    stored = _read_decision(group, sizes)
    if stored.try_postponing(subject, cache):
        return reference
    length = find_working_length(reference, group.inputs, _PROBE_LENGTH)
    tolerance = get_rounding_tolerance(group.members[0].precision, group.device.kind)
    shapes, on_cpu = [(size, length) for size in sizes], group.device.kind is DeviceKind.CPU
    benchmark = ModelBenchmark(
        reference, group.inputs, shapes, sizes, tolerance, compares_labels=False, checks_indices=on_cpu
    )
    benchmark.scales = stored.scales
    benchmark.uses_cpu_time = on_cpu and is_beside_serving() and thread_count(group.device) == 1
    choices = autotune(
        subject,
        reference,
        stored.candidates,
        benchmark,
        policy=Policy.PER_SIZE if group.is_small else Policy.BEST,
        reference_ratio=1.0 if group.is_small else _LARGE_GROUP_TIME_RATIO,
        cache=cache,
        key="fusion",
        known=stored.engines,
    )
    fused = _route_by_size(choices)
    fallback = SequentialModel(list(map(unwrap_reference, group.models)))
    fused = benchmark.guard(subject, choices.values(), fused, fallback, cache)
    stored.save(choices, benchmark.scales, cache)
    return pad_batches(fused, cache, group.models) if group.device.kind is DeviceKind.GPU else fused


def _autotune_tabular_group(group: FusionGroup, batch_size: int, cache: TuningCache) -> Model:
    """Tune a group with the rows, batch sizes and tolerance of the tree engines."""
    reference: Model = SequentialModel(group.models)
    subject = f"fusion group of '{group.members[0].name}'"
    benchmark = GroupBenchmark(replace(group, models=list(map(unwrap_engine, group.models))), reference, batch_size)
    stored = _read_decision(group, benchmark.sizes, MIN_CACHED_BYTES)
    if stored.try_postponing(subject, cache, rebuilds_slowly=True):
        return reference
    choices = autotune(
        subject,
        reference,
        stored.candidates,
        benchmark,
        policy=Policy.PER_SIZE,
        cache=cache,
        key="fusion",
        known=stored.engines,
    )
    engines = sorted({choice.engine for choice in choices.values()} - {REFERENCE})
    if not engines:
        stored.save(choices, None, cache)
        return reference
    scales = stored.scales or benchmark.measure_scales()
    stored.save(choices, scales, cache)
    libraries = SequentialModel(list(map(unwrap_reference, group.models)))
    return GuardedModel(_route_by_size(choices), libraries, EngineGuard(subject, engines, TOLERANCE, cache, scales))


def _route_by_size(choices: Mapping[int, Choice[Model]]) -> Model:
    models = {size: choice.result for size, choice in choices.items()}
    return BatchSizeRouter(models) if len(set(choices.values())) > 1 else models[max(models)]


def _read_decision(group: FusionGroup, sizes: Sequence[int], min_bytes: int = SMALL_MODEL_BYTES) -> StoredDecision:
    """Open the group's entry in the engine cache. It depends on the files of all members."""
    leader = group.members[0]
    candidates = fusion_candidates(group)
    if not candidates or group.device.kind is not DeviceKind.CPU or group.file_bytes < min_bytes:
        return StoredDecision(ArtifactCache(), leader, group.device, candidates, file_bytes=0)
    key = repr(("fused", [get_model_digest(path) for path in group.paths], sizes))
    artifacts = open_artifacts(leader, group.paths[0], (*group.inputs, *group.outputs), group.device, key)
    return StoredDecision(artifacts, leader, group.device, candidates, group.file_bytes, min_bytes=min_bytes)
