"""The fusion engines for tabular models: folds encode their rows once, and their trees are walked in one call."""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial

import numpy as np

from ensemble_runtime.checks.comparators import Scale
from ensemble_runtime.checks.outputs import are_outputs_close, measure_tree_scale
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import random_rows
from ensemble_runtime.models.backends.trees.model import Forest, TabularModel, Tree
from ensemble_runtime.models.engines.autotune import Benchmark
from ensemble_runtime.models.engines.base import Engine, ModelTarget
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.trees.compiled import CompiledForest, NumbaTreeEngine
from ensemble_runtime.models.engines.trees.compiler import has_numba
from ensemble_runtime.models.engines.trees.nodes import (
    BATCH_SIZES,
    MIN_CACHED_BYTES,
    TOLERANCE,
    Nodes,
    ThresholdBenchmark,
    draw_inputs,
    draw_threshold_rows,
    time_varied_batches,
)

logger = logging.getLogger(__name__)

_MEMBER_ENGINE = "trees.cpu.numba"


def _list_models(group: FusionGroup) -> list[TabularModel]:
    return [model for model in group.models if isinstance(model, TabularModel)]


class SharedEncodingEngine(Engine[FusionGroup, Model]):
    """Encodes the rows once for all members that encode them alike. Each member keeps its own engine or library."""

    priority = 10
    max_time_ratio: float | None = None  # it only omits work

    def applies(self, target: FusionGroup) -> bool:
        models = _list_models(target)
        is_tabular = len(models) == len(target.models)
        # Pipelines have their own fusion engine.
        has_pipelines = any(model.estimator.takes_frame for model in models)
        return is_tabular and not has_pipelines and target.device.kind is DeviceKind.CPU

    def build(self, target: FusionGroup) -> Model | None:
        models = _list_models(target)
        encodings = _Encodings(models, [i for i, model in enumerate(models) if model.uses_predictor])
        is_any_shared = len(encodings.encoders) < len(encodings.positions)
        return _FusedModel(models, encodings, []) if is_any_shared else None


class MergedForestEngine(SharedEncodingEngine):
    """Also merges the forests that have the same link function, and walks them in one call of the kernel."""

    priority = 20
    max_time_ratio = 1.0

    def applies(self, target: FusionGroup) -> bool:
        leader = target.members[0]
        is_wanted = leader.allows_engine(_MEMBER_ENGINE) and target.file_bytes >= MIN_CACHED_BYTES
        forests = sum(model.estimator.read_forest is not None for model in _list_models(target))
        is_possible = super().applies(target) and forests > 1 and has_numba()
        return is_possible and (is_wanted or leader.is_engine_pinned(self.name))

    def build(self, target: FusionGroup) -> Model | None:
        models = _list_models(target)
        similar = _read_similar_forests(target)
        walked = {member for forests in similar for member in forests}
        encodings = _Encodings(models, [i for i, model in enumerate(models) if model.uses_predictor or i in walked])
        examples = encodings.encode(_draw_synthetic_rows(target, 1))

        merged = []
        for forests in similar:
            try:
                merged.append(_merge_forests(forests, encodings, examples))
            except ValueError as error:  # they are too large together
                logger.info("fusion group of '%s': not merging its forests: %s", target.members[0].name, error)
        return _FusedModel(models, encodings, merged) if merged else None


def _has_verified_trees(group: FusionGroup, member: int, model: TabularModel) -> bool:
    """Return whether the trees match the library at their thresholds, which the rows of a group may not reach."""
    if model.has_engine:  # all engines share one reader
        return True
    target = ModelTarget(group.members[member], model, group.paths[member], group.inputs, group.outputs, group.device)
    walked = NumbaTreeEngine(_MEMBER_ENGINE).build(target)
    return walked is not None and ThresholdBenchmark(target).verify(walked, None) is None


def _read_similar_forests(group: FusionGroup) -> list[dict[int, Forest]]:
    """Return the sets of two or more forests that differ only in their trees and intercepts, each by member."""
    similar: dict[Hashable, dict[int, Forest]] = {}
    for member, model in enumerate(_list_models(group)):
        if model.estimator.read_forest is None or not _has_verified_trees(group, member, model):
            continue
        forest = model.estimator.read_forest()
        if forest.link is not None and forest.trees:
            leaf_width = forest.trees[0].value.shape[1]
            key = forest.link, forest.to_code, len(forest.base), leaf_width, model.is_classifier
            similar.setdefault(key, {})[member] = forest
    return [forests for forests in similar.values() if len(forests) > 1]


class _Encodings:
    """The distinct encodings of some members of a group."""

    def __init__(self, models: Sequence[TabularModel], members: Sequence[int]) -> None:
        by_encoding: dict[Hashable, list[int]] = {}
        for member in members:
            by_encoding.setdefault(models[member].describe_encoding(), []).append(member)

        self.encoders: list[Callable[[Sequence[Array]], Array]] = []
        self.positions: dict[int, int] = {}
        """The position of each member's encoder."""
        for sharing in by_encoding.values():
            self.positions |= dict.fromkeys(sharing, len(self.encoders))
            self.encoders.append(models[sharing[0]].share_encoder([models[member] for member in sharing]))

    def encode(self, inputs: Sequence[Array]) -> list[Array]:
        """Return the matrix of each encoding."""
        return [encode(inputs) for encode in self.encoders]


@dataclass(frozen=True)
class _MergedForest:
    """The trees of several members. It reads their distinct matrices side by side, and has the scores of them all."""

    members: list[int]
    encodings: list[int]
    forest: CompiledForest
    base: Array
    link: Callable[[Array], Array]

    def predict(self, matrices: Sequence[Array]) -> Array:
        """Return the first member's predictions for all rows, followed by those of the other members."""
        parts = [matrices[position] for position in self.encodings]
        scores = self.forest.add_up(parts[0] if len(parts) == 1 else np.hstack(parts))
        scores += self.base
        by_member = scores.reshape(len(scores), len(self.members), -1).swapaxes(0, 1)
        return self.link(by_member.reshape(-1, by_member.shape[2]))


def _merge_forests(forests: dict[int, Forest], encodings: _Encodings, examples: Sequence[Array]) -> _MergedForest:
    """Merge similar forests, given an example of each encoding's matrix.

    Raises:
        ValueError: See `Nodes`.
    """
    first_columns: dict[int, int] = {}
    width = 0
    trees: list[Tree] = []
    base: list[float] = []
    for member, forest in forests.items():
        position = encodings.positions[member]
        if position not in first_columns:
            first_columns[position] = width
            width += examples[position].shape[1]
        for tree in forest.trees:
            trees.append(replace(tree, feature=tree.feature + first_columns[position], target=tree.target + len(base)))
        base += forest.base.tolist()

    merged = replace(next(iter(forests.values())), trees=trees, base=np.array(base))
    assert merged.link is not None
    walked = CompiledForest(Nodes(merged, width, np.dtype(np.float64)))
    return _MergedForest(list(forests), list(first_columns), walked, merged.base, merged.link)


class _FusedModel:
    """Returns the outputs of all members of a group, in order."""

    def __init__(self, models: Sequence[TabularModel], encodings: _Encodings, merged: Sequence[_MergedForest]) -> None:
        self._models = models
        self._encodings = encodings
        self._merged = merged
        walked = {member for forest in merged for member in forest.members}
        self._others = [member for member in range(len(models)) if member not in walked]

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        rows = len(inputs[0])
        matrices = self._encodings.encode(inputs)
        outputs: dict[int, Array] = {}
        for forest in self._merged:
            members = forest.members
            stacked = self._models[members[0]].to_output(forest.predict(matrices), len(members) * rows)
            for place, member in enumerate(members):
                outputs[member] = stacked[place * rows : (place + 1) * rows]
        for member in self._others:
            model = self._models[member]
            if model.uses_predictor:
                outputs[member] = model.to_output(model.predictor(matrices[self._encodings.positions[member]]), rows)
            else:
                outputs[member] = model.predict(inputs)[0]
        return [outputs[member] for member in range(len(self._models))]


def _draw_synthetic_rows(group: FusionGroup, count: int) -> list[Array]:
    random = np.random.default_rng(0)
    return [random_rows(spec, count, 1, random) for spec in group.inputs]


class GroupBenchmark(Benchmark[Model]):
    """Verifies and times a group on the thresholds and categories of its first member; see `ThresholdBenchmark`."""

    def __init__(self, group: FusionGroup, reference: Model, batch_size: int) -> None:
        """`group` has its models without guards, and `reference` runs them in turn."""
        self._group = group
        self._reference = reference
        self.sizes = sorted({min(size, batch_size) for size in BATCH_SIZES})

    @cached_property
    def _inputs(self) -> list[Array]:
        models = _list_models(self._group)
        leader = models[0]
        synthetic = _draw_synthetic_rows(self._group, BATCH_SIZES[-1])
        is_plain_forest = leader.estimator.read_forest is not None and not leader.estimator.takes_frame
        if not is_plain_forest or not all(model.has_engine for model in models):
            return synthetic
        example = leader.encode(synthetic)
        if example.shape[1] != len(leader.table.readers):  # the features of the trees are not the columns
            return synthetic
        assert leader.estimator.read_forest is not None
        random = np.random.default_rng(0)
        nodes = Nodes(leader.estimator.read_forest(), example.shape[1], example.dtype)
        return draw_inputs(leader, self._group.inputs, draw_threshold_rows(nodes, random), random)

    @cached_property
    def _expected(self) -> list[Array]:
        return self._reference.predict(self._inputs)

    def measure_scales(self) -> list[Scale]:
        """Return the scale of each member's output."""
        pairs = zip(self._expected, _list_models(self._group), strict=True)
        return [measure_tree_scale(output, is_classifier=model.is_classifier) for output, model in pairs]

    def verify(self, result: Model, tolerance: float | None) -> str | None:
        """See `Benchmark.verify`."""
        for rows in (slice(None), slice(1)):
            expected = [output[rows] for output in self._expected]
            if not are_outputs_close(expected, self._predict(result, rows), TOLERANCE, self.measure_scales()):
                return f"outputs differ from the members' by more than {TOLERANCE:g}"
        return None

    def time(self, best: Model, challenger: Model, size: int) -> Sequence[float]:
        """See `Benchmark.time`."""
        calls = [partial(self._predict, model) for model in (best, challenger)]
        return time_varied_batches(calls, len(self._inputs[0]), size, self._group.device)

    def _predict(self, model: Model, rows: slice) -> list[Array]:
        return model.predict([values[rows] for values in self._inputs])
