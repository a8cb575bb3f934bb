"""The base of the tree engines: a forest's nodes in flat arrays, and the selection of an engine for each batch size."""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial
from itertools import cycle
from time import perf_counter
from typing import Any

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.outputs import are_outputs_close, measure_tree_scale
from ensemble_runtime.config import Device, TensorSpec
from ensemble_runtime.data.tables.frame_columns import flatten_inputs
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import random_rows
from ensemble_runtime.models.backends.trees.model import MAX_NODES, Forest, TabularModel, Transform
from ensemble_runtime.models.devices.binding import thread_count
from ensemble_runtime.models.engines.autotune import Benchmark, Policy, autotune, read_cpu_time, time_calls
from ensemble_runtime.models.engines.base import Candidate, Engine, ModelTarget
from ensemble_runtime.models.engines.decisions import StoredDecision
from ensemble_runtime.models.engines.guard import EngineGuard, GuardedModel
from ensemble_runtime.models.engines.tuning_cache import REFERENCE, TuningCache

LARGE_FOREST_NODES = 200_000
"""Converting a larger forest to ONNX costs much memory and start-up time."""
HAS_KERNEL = "has kernel"
"""A key of `ModelTarget.scratch`, which is set once the compiled engine has been built."""
_MAX_TABLE_ENTRIES = 2**25
MIN_CACHED_BYTES = 2**16
"""The engines of a smaller file are not cached. Even a small forest is timed at four batch sizes, so this is low."""


class Nodes:
    """A forest whose nodes are numbered consecutively, with thresholds in the dtype of the feature matrix.

    A categorical split tests one of the `match_categories` columns, which are numbered after the features.
    """

    def __init__(self, forest: Forest, width: int, dtype: np.dtype[Any]) -> None:
        """Flatten the trees for matrices of `width` columns.

        Raises:
            ValueError: The forest is too large, or one of its indices is out of range.
        """
        self.forest, self.width, self.dtype = forest, width, dtype
        sizes = [len(tree.left) for tree in forest.trees]
        if sum(sizes) > MAX_NODES:
            raise ValueError(f"got {sum(sizes)} nodes, expected at most {MAX_NODES}")
        forest.check(width)

        def join(name: str) -> Array:
            return np.concatenate([getattr(tree, name) for tree in forest.trees])

        self.roots = np.cumsum([0, *sizes[:-1]])
        self.tree = np.repeat(np.arange(len(sizes)), sizes)
        self.is_leaf = join("left") < 0
        self.left, self.right = (join(side) + self.roots[self.tree] for side in ("left", "right"))
        self.feature = np.where(self.is_leaf, -1, join("feature")).astype(np.intp)
        self.missing_left, self.value, exact = join("missing_left"), join("value"), join("threshold")
        with np.errstate(over="ignore"):
            rounded = exact.astype(dtype)
            self.threshold = np.where(rounded > exact, np.nextafter(rounded, dtype.type(-np.inf)), rounded)
        self.tables: dict[int, Array] = {}
        """For each categorical feature, whether a code goes left in each of its splits, as (splits, codes).

        The last two codes stand for unknown and for missing values.
        """
        self._tabulate_categories()

    def _tabulate_categories(self) -> None:
        splits: dict[int, dict[tuple[bool, tuple[int, ...]], list[int]]] = {}
        for root, tree in zip(self.roots, self.forest.trees, strict=True):
            for node, codes in tree.categories.items():
                key = bool(tree.missing_left[node]), tuple(codes)
                splits.setdefault(int(tree.feature[node]), {}).setdefault(key, []).append(root + node)
        column, entries = self.width, 0
        for feature, own in splits.items():
            shape = len(own), 3 + max(max(codes, default=0) for _, codes in own)
            if (entries := entries + shape[0] * shape[1]) > _MAX_TABLE_ENTRIES:
                raise ValueError("the categorical splits are too large to tabulate")
            table = self.tables[feature] = np.zeros(shape, bool)
            for row, ((missing_left, known), nodes) in zip(table, own.items(), strict=True):
                row[list(known)], row[-1] = True, missing_left
                self.feature[nodes], column = column, column + 1

    @property
    def lowest_category(self) -> float:
        """The lowest value whose category code is 0."""
        truncates = self.forest.to_code(np.array(-0.5)) == 0
        return float(np.nextafter(-1, 0)) if truncates else 0.0

    def list_category_patterns(self) -> list[tuple[int, Array]]:
        """Return each of `tables` with its feature, as (codes, splits), with missing and unknown values first."""
        return [
            (feature, np.vstack((table[:, -1], table[:, -2], table[:, :-2].T)))
            for feature, table in self.tables.items()
        ]

    def list_levels(self) -> list[Array]:
        """Return the nodes at each depth, with all left children before the right ones."""
        levels = [self.roots]
        while len(parents := levels[-1][~self.is_leaf[levels[-1]]]):
            levels.append(np.concatenate((self.left[parents], self.right[parents])))
        return levels

    def list_numeric_splits(self) -> list[Array]:
        """Return the nodes that compare each feature with a threshold."""
        order = np.argsort(self.feature, kind="stable")
        return np.split(order, np.searchsorted(self.feature[order], np.arange(self.width + 1)))[1:-1]

    def list_thresholds(self) -> list[Array]:
        """Return the distinct thresholds of each feature, in ascending order."""
        return [np.unique(self.threshold[splits]) for splits in self.list_numeric_splits()]


def match_categories(tables: Mapping[int, Array], to_code: Transform, matrix: Array) -> list[Array]:
    """Return whether each row goes left in each split of `Nodes.tables`, as a (splits, rows) array for each feature."""
    matches = []
    for feature, table in tables.items():
        codes = to_code(matrix[:, feature])
        codes = np.where((codes >= 0) & (codes < table.shape[1] - 2), codes, np.where(np.isnan(codes), -1, -2))
        matches.append(table.take(codes.astype(np.intp), axis=1))
    return matches


def flatten_forest(target: ModelTarget) -> Nodes | None:
    """Return the nodes of a member's model, or None if it is not a plain sum of trees. Engines share the result."""
    if "nodes" not in target.scratch:
        model = target.model
        assert isinstance(model, TabularModel) and model.estimator.read_forest is not None
        forest, random = model.estimator.read_forest(), np.random.default_rng(0)
        matrix = model.encode([random_rows(spec, 1, 1, random) for spec in target.inputs])
        is_supported = forest.link is not None and forest.trees
        target.scratch["nodes"] = Nodes(forest, matrix.shape[1], matrix.dtype) if is_supported else None
    nodes: Nodes | None = target.scratch["nodes"]
    return nodes


class TreeEngine(Engine[ModelTarget, Model]):
    """Replaces the library's evaluation of the trees. A pipeline's preprocessing stays as it is."""

    max_time_ratio = 0.95

    def applies(self, target: ModelTarget) -> bool:
        return isinstance(target.model, TabularModel) and target.model.estimator.read_forest is not None

    def build(self, target: ModelTarget) -> Model | None:
        assert isinstance(target.model, TabularModel)
        nodes = flatten_forest(target)
        if nodes is None or (link := nodes.forest.link) is None or (add_up := self.compile(nodes, target)) is None:
            return None
        base = nodes.forest.base
        return target.model.with_predictor(lambda matrix: link(add_up(matrix) + base))

    def bind(self, target: ModelTarget) -> Candidate[Model]:
        return replace(super().bind(target), tuner=tune_trees)

    @abstractmethod
    def compile(self, nodes: Nodes, target: ModelTarget) -> Transform | None:
        """Return a function from a feature matrix to the sums of its leaves' scores, or None if it is unsupported."""


BATCH_SIZES = (2, 16, 64, 256)
TOLERANCE = tolerances.CONVERTED_TABULAR.relative
_PROBE_ROWS = 1024
_MAX_PROBE_VALUES = 2**23
_MISSING_RATE = 0.1


def tune_trees(target: ModelTarget, candidates: Sequence[Candidate[Model]], cache: TuningCache) -> Model:
    """Return a model that runs each batch on the fastest engine for its size, with the library as the fallback."""
    reference, subject = target.model, f"member '{target.member.name}'"
    stored = StoredDecision(
        target.artifacts, target.member, target.device, candidates, target.file_bytes, min_bytes=MIN_CACHED_BYTES
    )
    if stored.try_postponing(subject, cache, rebuilds_slowly=True):
        return reference
    benchmark = ThresholdBenchmark(target)
    choices = autotune(
        subject, reference, stored.candidates, benchmark, policy=Policy.PER_SIZE, cache=cache, known=stored.engines
    )
    engines = list(dict.fromkeys(choice.engine for choice in choices.values() if choice.engine != REFERENCE))
    if not engines:
        stored.save(choices, None, cache)
        return reference
    assert isinstance(reference, TabularModel)
    predictors = [_get_predictor(choice.result) for choice in choices.values()]
    model = reference.with_predictor(lambda matrix: predictors[bisect_left(BATCH_SIZES[:-1], len(matrix))](matrix))
    scales = stored.scales
    if scales is None:
        predictions = reference.predictor(benchmark.ordinary_rows[:16])
        scales = [measure_tree_scale(predictions, is_classifier=reference.is_classifier)]
    stored.save(choices, scales, cache)
    return GuardedModel(model, reference, EngineGuard(subject, engines, TOLERANCE, cache, scales))


def _get_predictor(model: Model) -> Transform:
    assert isinstance(model, TabularModel), "a tree engine must return `with_predictor` of the reference"
    return model.predictor


class ThresholdCases:
    """The library's predictions at and beside the split thresholds, and with missing values."""

    def __init__(self, rows: Array, predict: Transform, random: np.random.Generator) -> None:
        """Run the library on variations of the result of `draw_threshold_rows`."""
        steps = random.integers(-1, 2, rows.shape)
        near = np.nextafter(rows, np.where(steps, np.copysign(np.inf, steps), rows).astype(rows.dtype))
        expected = predict(near)
        self.output_dtype = expected.dtype
        self._scale = measure_tree_scale(expected)
        self._cases = [("at the split thresholds", near, expected), ("for one row", near[:1], predict(near[:1]))]

        gaps = np.where(random.random(rows.shape) < _MISSING_RATE, np.nan, rows)[: BATCH_SIZES[-1] - 1]
        self.accepts_missing = True
        try:
            self._cases.append(("with missing values", gaps, predict(gaps)))
        except ValueError:  # scikit-learn's GradientBoosting rejects them
            self.accepts_missing = False

    def find_mismatch(self, predict: Transform) -> str | None:
        """Describe the first case in which an engine's predictions differ."""
        for description, matrix, expected in self._cases:
            actual = predict(matrix).reshape(len(matrix), -1)
            expected = expected.reshape(len(matrix), -1)[:, -actual.shape[1] :]  # both probabilities, or the second
            if not are_outputs_close([expected], [actual], TOLERANCE, [self._scale]):
                return f"outputs differ from the library's by more than {TOLERANCE:g} {description}"
        return None


class ThresholdBenchmark(Benchmark[Model]):
    """Verifies and times predictors on feature matrices that are drawn from the model's own splits.

    Random numbers would never hit a threshold, where `<` differs from `<=` and FP32 from FP64. They may also lie
    outside the range of the training data, so that all rows take the same path, which is much faster.
    """

    sizes = BATCH_SIZES

    def __init__(self, target: ModelTarget) -> None:
        self._target, self._random = target, np.random.default_rng(0)

    @cached_property
    def ordinary_rows(self) -> Array:
        """Rows in which each feature is one of its thresholds or categories."""
        nodes = flatten_forest(self._target)
        assert nodes is not None, "an engine has been built"
        return draw_threshold_rows(nodes, self._random)

    @cached_property
    def _cases(self) -> ThresholdCases:
        return ThresholdCases(self.ordinary_rows, _get_predictor(self._target.model), self._random)

    def verify(self, result: Model, tolerance: float | None) -> str | None:
        """See `Benchmark.verify`."""
        mismatch = self._cases.find_mismatch(_get_predictor(result))
        if mismatch is not None:
            return mismatch
        if self._table_case is not None:
            inputs, expected_outputs = self._table_case
            scales = list(map(measure_tree_scale, expected_outputs))
            if not are_outputs_close(expected_outputs, result.predict(inputs), TOLERANCE, scales):
                return f"outputs differ from the library's by more than {TOLERANCE:g} for a DataFrame of categories"
        return None

    @cached_property
    def _table_case(self) -> tuple[list[Array], list[Array]] | None:
        """Inputs with the model's categories and the library's predictions, if an engine encodes them on its own."""
        model = self._target.model
        assert isinstance(model, TabularModel)
        if model.estimator.takes_frame or not any(reader.categories for reader in model.table.readers):
            return None
        inputs = draw_inputs(model, self._target.inputs, self.ordinary_rows, self._random)
        return inputs, model.predict(inputs)

    def time(self, best: Model, challenger: Model, size: int) -> Sequence[float]:
        """See `Benchmark.time`."""
        matrix = self.ordinary_rows

        def run(predict: Transform, rows: slice) -> None:
            predict(matrix[rows])

        calls = [partial(run, _get_predictor(model)) for model in (best, challenger)]
        return time_varied_batches(calls, len(matrix), size, self._target.device)


def draw_threshold_rows(nodes: Nodes, random: np.random.Generator) -> Array:
    """Return a matrix in which each feature is one of its thresholds or categories."""
    count = max(BATCH_SIZES[-1], min(_PROBE_ROWS, _MAX_PROBE_VALUES // nodes.width))
    matrix = np.zeros((count, nodes.width), nodes.dtype)
    for feature, values in enumerate(nodes.list_thresholds()):
        if feature in nodes.tables:
            values = np.arange(nodes.tables[feature].shape[1])
        if len(values := values[np.abs(values) < np.finfo(np.float32).max]):
            matrix[:, feature] = random.permutation(np.resize(random.permutation(values), count))
    return matrix


def draw_inputs(
    model: TabularModel, specs: Sequence[TensorSpec], matrix: Array, random: np.random.Generator
) -> list[Array]:
    """Return inputs with the numbers of a feature matrix, and with known, unknown and missing categories."""
    inputs = [random_rows(spec, len(matrix), 1, random) for spec in specs]
    tables = flatten_inputs(inputs)
    for reader, numbers in zip(model.table.readers, matrix.T, strict=True):
        elements = reader.column.select(tables)
        if reader.categories:
            shuffled = random.permutation(np.array(reader.list_elements()))
            elements[:] = random.permutation(np.resize(shuffled, len(matrix)))
        elif reader.is_plain_number:
            elements[:] = numbers
    return inputs


def time_varied_batches(
    calls: Sequence[Callable[[slice], object]], rows: int, size: int, device: Device
) -> list[float]:
    """Time each call on changing slices of `rows` rows, because the CPU would learn the branches of a repeated one."""

    def run(call: Callable[[slice], object], starts: cycle[int]) -> None:
        start = next(starts)
        call(slice(start, start + size))

    starts = range(0, rows - size + 1, size)
    # CPU time excludes other members that load on the same core.
    clock = read_cpu_time if thread_count(device) == 1 else perf_counter
    return time_calls([partial(run, call, cycle(starts)) for call in calls], clock)
