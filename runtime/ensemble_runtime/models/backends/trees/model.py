"""Tabular models, and their trees in a library-independent form."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from typing import Any, Self

import numpy as np

from ensemble_runtime.config import Member, TensorSpec
from ensemble_runtime.config.model_description import FeatureUse, LastOperator
from ensemble_runtime.migrations.tabular import has_random_rows
from ensemble_runtime.models.backends.base import Array, cast_output, match_tensors
from ensemble_runtime.models.backends.trees.category_lists import CategoryLists
from ensemble_runtime.models.backends.trees.features import Feature, FeatureTable

Transform = Callable[[Array], Array]
"""Maps a matrix to another with as many rows."""

MapFrames = Callable[[Callable[[Any], Array], Sequence[Array]], Array]
"""See `FeatureTable.map_frames`."""

METHODS = ("decision_function", "predict", "predict_proba", "score_samples")
"""The methods of a scikit-learn estimator that a member's `outputs` can name."""
MAX_NODES = 2_000_000
"""Building an engine takes several hundred bytes per node."""
_MIN_NESTED_TREES = 10
"""Fewer trees within another estimator are not worth loading the compiled kernel."""


def identity(values: Array) -> Array:
    """Return the values unchanged."""
    return values


@dataclass(frozen=True)
class Tree:
    """A binary tree with one array entry per node. Node 0 is the root, and a leaf has no children (-1)."""

    left: Array
    right: Array
    feature: Array
    threshold: Array
    """A row goes left if its feature is at most this value."""
    missing_left: Array
    """Whether NaN goes left."""
    value: Array
    """The score of a leaf, of shape (nodes, scores)."""
    target: int = 0
    """The first of the forest's scores to which `value` is added."""
    categories: Mapping[int, Sequence[int]] = field(default_factory=dict)
    """For each categorical split, by node, the category codes that go left."""

    def check(self, features: int) -> None:
        """Check the indices that the libraries follow without a bounds check.

        Raises:
            ValueError: A node has several parents, or a child or a feature does not exist.
        """
        splits = self.left != -1
        children, used = np.concatenate((self.left[splits], self.right[splits])), self.feature[splits]
        if ((children < 1) | (children >= len(self.left))).any() or len(np.unique(children)) < len(children):
            raise ValueError("the nodes of a tree do not form a tree")
        if ((used < 0) | (used >= features)).any():
            raise ValueError("a tree splits on a feature that does not exist")


@dataclass(frozen=True)
class Forest:
    """A model that computes ``link(base + the sum of the trees' scores)``."""

    trees: Sequence[Tree]
    base: Array
    """The initial value of each score."""
    link: Transform | None
    """None if the trees and a known function do not determine the prediction. Equal links allow merging."""
    to_code: Transform = np.trunc
    """Rounds the value of a categorical feature to its code."""

    @property
    def fits_engines(self) -> bool:
        """Whether the model is a plain sum of trees, and not too large."""
        nodes = sum(len(tree.left) for tree in self.trees)
        return self.link is not None and 0 < nodes <= MAX_NODES

    def check(self, features: int) -> None:
        """Check everything from which an engine derives an index.

        Raises:
            ValueError: An index is out of range, or a tree is malformed.
        """
        for tree in self.trees:
            arrays = (tree.right, tree.feature, tree.threshold, tree.missing_left, tree.value)
            if not len(tree.left) or any(len(array) != len(tree.left) for array in arrays):
                raise ValueError("the arrays of a tree are empty or differ in length")
            tree.check(features)
            if not 0 <= tree.target <= len(self.base) - tree.value.shape[1]:
                raise ValueError("a tree belongs to a class that does not exist")
            for node, codes in tree.categories.items():
                is_split = 0 <= node < len(tree.left) and tree.left[node] != -1
                if not is_split or min(codes, default=0) < 0:
                    raise ValueError("a categorical split refers to a node or category that does not exist")

    def has_float64_thresholds(self) -> bool:
        """Return whether the trees were trained on values that FP32 cannot hold.

        A threshold is the midpoint of two training values, so those of FP32 values end in many zero bits. LightGBM adds
        1 to the last bit, and writes 1e300 for infinity.
        """
        if any(max(codes, default=0) > 2**24 for tree in self.trees for codes in tree.categories.values()):
            return True
        thresholds = np.concatenate([np.zeros(0), *(tree.threshold[tree.left >= 0] for tree in self.trees)])
        thresholds = np.abs(thresholds[np.abs(thresholds) < np.finfo(np.float32).max])
        return bool((((thresholds.view(np.int64) + 1) & 0xFFF) > 2).any() or (thresholds > 2**24).any())


@dataclass(frozen=True)
class Average:
    """The link of trees that vote. It divides after the sum, as scikit-learn does, so that a tie stays a tie."""

    trees: int

    def __call__(self, sums: Array) -> Array:
        return sums / self.trees


def sigmoid(scores: Array) -> Array:
    """Return the logistic function."""
    probabilities: Array = 1 / (1 + np.exp(np.minimum(-scores, 80)))
    return probabilities


def softmax(scores: Array) -> Array:
    """Return the softmax of each row."""
    exponentials: Array = np.exp(scores - scores.max(axis=1, keepdims=True))
    exponentials /= exponentials.sum(axis=1, keepdims=True)
    return exponentials


@dataclass(frozen=True)
class NestedPart:
    """A tree model within a stack or vote, one of whose methods the compiled kernel may replace."""

    model: Any
    method: str
    estimator: Estimator
    """Its `transform` takes the method's argument."""

    def read_compilable_forest(self) -> Forest | None:
        """Return the trees, or None if they stay in their library."""
        assert self.estimator.read_forest is not None
        forest = self.estimator.read_forest()
        return forest if forest.fits_engines and len(forest.trees) >= _MIN_NESTED_TREES else None


@dataclass(frozen=True)
class NestedForests:
    """The tree models within a scikit-learn estimator that is no forest itself."""

    forests: Sequence[Any]
    """All random forests, including those that are also among `parts`."""
    parts: Sequence[NestedPart]
    classifiers: Sequence[Any] = ()
    """Those whose `predict` is called, and returns the class with the highest probability."""


@dataclass(frozen=True)
class EstimatorCall:
    """The served method of a scikit-learn estimator, in parts that an engine can replace."""

    model: Any
    method: str
    convert: Callable[[Any], Any]
    """Maps the DataFrame of the features to the method's argument."""

    def __call__(self, frame: Any) -> Array:
        return stack_predictions(getattr(self.model, self.method)(self.convert(frame)))


def stack_predictions(values: Any) -> Array:
    """Return an estimator's result as one array. A multi-label classifier returns both probabilities of each label."""
    is_multi_label = isinstance(values, list) and np.ndim(values[0]) == 2
    return np.stack([x[:, -1] for x in values], axis=1) if is_multi_label else np.asarray(values)


@dataclass(frozen=True)
class Estimator:
    """A model as its library has loaded it."""

    features: Sequence[Feature]
    """Empty if the model records neither their names nor their number."""
    predict: Transform
    """Maps the result of `transform` to the predictions. A binary classifier may return one column."""
    operator: LastOperator | None
    """The meaning of the predictions; LINEAR stands for raw scores."""
    objective: str = ""
    classes: Sequence[Any] = ()
    quantiles: tuple[float, ...] = ()
    """The level of each prediction, if the objective is the quantile loss."""
    transform: Callable[[Any], Array] = identity
    """Maps the features to the matrix that the trees read."""
    transform_key: Hashable = None
    """Equal for models whose `transform` has the same result for the same features. None compares the functions."""
    takes_frame: bool = False
    """Whether `transform` takes a DataFrame. Otherwise it takes the result of `FeatureTable.to_matrix`."""
    predict_frame: Callable[[Any], Array] | None = None
    """The library's own prediction from a DataFrame. None if the library takes the matrix without any encoding."""
    read_forest: Callable[[], Forest] | None = None
    """Returns the trees behind `predict`."""
    nested_forests: NestedForests | None = None
    kernel_obstacle: str | None = None
    """Why the compiled kernel cannot run some of the model's trees, and the remedy."""
    bind_last_step: Callable[[Any], Callable[[Any], Array]] | None = None
    """Given a pipeline's trees or a copy of them, returns the part of `transform` that follows the earlier steps."""
    method: str | None = None
    """The method of a scikit-learn estimator that is served by default."""
    describe_method: Callable[[str], Estimator] | None = None
    """Returns the same model with the unchanged results of one of `METHODS`."""
    needs_float64: bool | None = False
    """Whether rounding the numbers to FP32 changes predictions; None if the forest's thresholds decide."""
    threshold: float | None = None
    """The tuned probability of the second class above which the model predicts that class."""
    notes: Sequence[str] = ()
    """Facts that `ensemblectl init` reports."""
    guesses: Sequence[str] = ()
    trained_with: tuple[str, ...] = ()
    """The versions that the library has warned about while it loaded the file."""
    output_name: str = ""
    alternative: Estimator | None = None
    """The same model with another output, which a manifest selects by that output's name."""
    ignore_unknown_numbers: Callable[[], None] | None = None
    """Makes the encoders accept unknown numbers; see `migrations.tabular.has_random_rows`."""
    category_lists: CategoryLists | None = None
    """LightGBM's categories. `features` has them only as far as the file shows their columns."""

    @property
    def output(self) -> str:
        names = {LastOperator.CLASSIFIER: "probabilities", LastOperator.SIGMOID: "probabilities"}
        return self.output_name or (self.operator and names.get(self.operator)) or "prediction"


def _has_random_rows(spec: TensorSpec) -> bool:
    return has_random_rows(has_types=spec.column_types is not None, has_examples=bool(spec.examples), is_text=spec.text)


class TabularModel:
    """Runs a library on the manifest's inputs. An engine replaces its predictor, and skips the DataFrame if it can."""

    framework = "trees"

    def __init__(
        self, estimator: Estimator, member: Member, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec]
    ) -> None:
        """Match the features to the columns of the inputs.

        Raises:
            ModelInvalidError: The manifest does not fit the model.
        """
        requested = member.outputs.get(outputs[0].name, outputs[0].name)
        if estimator.alternative is not None and requested == estimator.alternative.output:
            estimator = estimator.alternative
        elif estimator.describe_method is not None and member.outputs.get(outputs[0].name) in METHODS:
            estimator = estimator.describe_method(requested)
        if estimator.category_lists is not None:
            estimator = replace(estimator, features=estimator.category_lists.match_listed(member.categories or {}))
        match_tensors("outputs", [estimator.output], outputs, member.outputs)
        self.estimator = estimator
        self.predictor = estimator.predict
        self.is_classifier = estimator.operator is LastOperator.CLASSIFIER
        self.table = FeatureTable(estimator.features, member, inputs)
        self._output = outputs[0]
        self.frame_predictor = estimator.predict_frame
        self._map_frames: MapFrames = self.table.map_frames
        if any(map(_has_random_rows, inputs)) and estimator.ignore_unknown_numbers is not None:
            estimator.ignore_unknown_numbers()
        if not estimator.takes_frame:
            self.table.require_numbers()
            if not self._has_named_categories():
                self.frame_predictor = None

    def _has_named_categories(self) -> bool:
        """Return whether the library needs a DataFrame. XGBoost takes unnamed categories only as codes in a matrix."""
        coded = [reader for reader in self.table.readers if reader.feature.use is FeatureUse.CODE]
        return bool(coded) and all(reader.categories and not reader.feature.lacks_categories for reader in coded)

    def encode(self, inputs: Sequence[Array]) -> Array:
        """Return the matrix that the predictor takes."""
        if self.estimator.takes_frame:
            return self.table.map_frames(self.estimator.transform, inputs)
        return self.estimator.transform(self.table.to_matrix(inputs))

    @property
    def call(self) -> EstimatorCall | None:
        """The call of a scikit-learn estimator that takes a DataFrame, or of an engine's copy of it."""
        call = self.frame_predictor or self.estimator.predict_frame
        return call if isinstance(call, EstimatorCall) else None

    @property
    def has_engine(self) -> bool:
        """Whether an engine has replaced the library's predictor."""
        return self.predictor is not self.estimator.predict

    @property
    def uses_predictor(self) -> bool:
        """Whether `predict` applies the predictor to the result of `encode`, and not the library to a DataFrame."""
        return self.frame_predictor is None

    def describe_encoding(self) -> Hashable:
        """Return a key that is equal only for models whose `encode` has the same result."""
        return self.table.describe_encoding(), self.estimator.transform_key or self.estimator.transform

    def share_encoder(self, models: Sequence[TabularModel]) -> Callable[[Sequence[Array]], Array]:
        """Return an `encode` that reports unknown categories for all these models, which have this one's encoding."""
        shared = copy(self)
        shared.table = self.table.share([model.table for model in models])
        return shared.encode

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        if self.frame_predictor is None:
            values = self.predictor(self.encode(inputs))
        else:
            values = self._map_frames(self.frame_predictor, inputs)
        return [self.to_output(values, len(inputs[0]))]

    def to_output(self, values: Array, rows: int) -> Array:
        """Convert the predictions for so many rows to the manifest's output."""
        if len(values) != rows:
            raise RuntimeError(f"the model returned {len(values)} predictions for {rows} rows")
        values = values.reshape(len(values), -1)
        if self.is_classifier and values.shape[1] <= 2:
            if self._output.shape in ((), (1,)):
                values = values[:, -1:]
            elif values.shape[1] == 1:
                values = np.concatenate((1 - values, values), axis=1)
        return cast_output(values, self._output)

    def with_frame_predictor(self, predict_frame: Callable[[Any], Array], map_frames: MapFrames | None = None) -> Self:
        """Return a copy that passes the features to another function, by default as a DataFrame."""
        model = copy(self)
        model._map_frames = map_frames or self._map_frames
        model.frame_predictor = predict_frame
        return model

    def with_predictor(self, predictor: Transform) -> Self:
        """Return a copy that runs an engine's predictor on the result of `encode`."""
        model = copy(self)
        model.predictor = predictor
        model.frame_predictor = None
        return model
