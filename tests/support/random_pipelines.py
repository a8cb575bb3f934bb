"""Draws scikit-learn pipelines and odd rows, and compares the matrices of the pipeline engine with the library's.

`python -m support.random_pipelines FIRST_SEED COUNT` needs no test tools, so it also runs with other library versions.
"""

from __future__ import annotations

import sys
import warnings
from pathlib import Path
from random import Random

import numpy as np
import pandas as pd
from scipy import sparse
from sklearn import feature_selection, preprocessing
from sklearn.base import BaseEstimator, RegressorMixin
from sklearn.compose import ColumnTransformer
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline, make_union

from ensemble_runtime.config import Member, TensorSpec
from ensemble_runtime.data.tables.unknown_categories import collect_unknown_categories, find_unknown_rows
from ensemble_runtime.models.backends.trees.model import TabularModel
from ensemble_runtime.models.backends.trees.sklearn import describe_estimator
from ensemble_runtime.models.engines.base import ModelTarget
from ensemble_runtime.models.engines.pipelines.engine import PipelineEngine
from ensemble_runtime.models.engines.pipelines.step import CHECKED_BATCHES

NUMBERS = {"size": "Float", "price": "Float", "unset": "Float", "rooms": "Integer", "is_new": "Boolean"}
TEXTS = ["city", "kind"]
ODD_NUMBERS = [np.nan, np.nan, np.nan, 0.0, -0.0, -1.0, 7.0, 1e300, 2.0**60, np.inf]
ODD_TEXTS = [b"", b"", b"unseen", b" Oslo", b"nan", b"None", b"missing_value", b"1"]
ODD_BATCHES = 8


class Recorder(RegressorMixin, BaseEstimator):
    """A final estimator that keeps what it receives."""

    def fit(self, features, targets):
        self.received_ = []
        return self

    def predict(self, features):
        self.received_.append(features)
        return np.zeros(features.shape[0])


def declare_inputs(text_type: str = "String") -> tuple[TensorSpec, ...]:
    numbers = {"columns": list(NUMBERS), "column_types": list(NUMBERS.values()), "examples": list("12310")}
    texts = {"columns": TEXTS, "column_types": [text_type] * 2, "examples": ["Oslo", "flat"], "max_bytes": 16}
    return (
        TensorSpec(name="numbers", datatype="FP64", shape=(len(NUMBERS),), **numbers),
        TensorSpec(name="texts", datatype="BYTES", shape=(len(TEXTS),), **texts),
    )


def draw_table(seed: int, null: object = "Bern", rows: int = 60) -> pd.DataFrame:
    random = np.random.default_rng(seed)
    cities = np.array(["Oslo", "Zürich", "Rome", null], object)
    return pd.DataFrame(
        {
            "size": random.lognormal(size=rows),
            "city": pd.Series(random.choice(cities, rows, p=[0.5, 0.3, 0.1, 0.1]), dtype=None if null else object),
            "price": np.where(random.random(rows) < 0.2, np.nan, random.integers(0, 9, rows) / 3),
            "unset": np.nan,
            "rooms": random.integers(0, 4, rows),
            "kind": random.choice(["flat", "house"], rows).tolist(),
            "is_new": random.random(rows) < 0.5,
        }
    )


def to_tensors(table: pd.DataFrame) -> list[np.ndarray]:
    texts = table[TEXTS].astype(object).fillna("").to_numpy(str)
    return [table[list(NUMBERS)].to_numpy(np.float64, copy=True), np.char.encode(texts).astype("S16")]


def toss(random: Random) -> bool:
    return random.random() < 0.5


def draw_imputer(random: Random, strategies: list[str], nulls: list[object]):
    return SimpleImputer(
        strategy=random.choice(strategies),
        missing_values=random.choice([np.nan] * 4 + nulls),
        add_indicator=toss(random),
        keep_empty_features=toss(random),
    )


def to_float32(features):
    return features.astype(np.float32)


def double_size_in_place(frame):
    frame["size"] = 2 * frame["size"]
    return frame


def draw_numeric_step(random: Random):
    return random.choice(
        [
            preprocessing.StandardScaler(with_mean=toss(random), with_std=toss(random)),
            preprocessing.MinMaxScaler((-1, 3), clip=toss(random)),
            preprocessing.MaxAbsScaler(),
            preprocessing.RobustScaler(with_centering=toss(random), with_scaling=toss(random)),
            preprocessing.PolynomialFeatures(),
            preprocessing.FunctionTransformer(random.choice([None, np.abs, to_float32])),
            feature_selection.VarianceThreshold(0.22),
            feature_selection.SelectPercentile(percentile=70),
            "passthrough",
        ]
    )


def draw_encoder(random: Random, *, is_dense: bool):
    grouping = random.choice([{}, {}, {"max_categories": 3}, {"min_frequency": 12}])
    one_hot = preprocessing.OneHotEncoder(
        handle_unknown=random.choice(["error", "ignore", "infrequent_if_exist"]),
        drop=random.choice([None, "first", "if_binary"]),
        sparse_output=not is_dense,
        dtype=random.choice([np.float64, np.float32, np.int8]),
        **grouping,
    )
    unknown = {"handle_unknown": "use_encoded_value", "unknown_value": random.choice([-1, np.nan])}
    ordinal = preprocessing.OrdinalEncoder(
        encoded_missing_value=random.choice([-2, np.nan]), **grouping, **random.choice([{}, unknown])
    )
    return random.choice([one_hot, one_hot, ordinal, preprocessing.TargetEncoder(cv=2)])


def draw_pipeline(random: Random):
    returns_frames = random.random() < 0.3
    numeric = [draw_numeric_step(random) for _ in range(random.randint(1, 2))]
    if random.random() < 0.8:
        numeric.insert(0, draw_imputer(random, ["mean", "median", "most_frequent", "constant"], [0, pd.NA]))
    categorical = [draw_encoder(random, is_dense=returns_frames or random.random() < 0.3)]
    if toss(random):
        categorical.insert(0, draw_imputer(random, ["most_frequent", "constant"], [None, ""]))
    branches = [
        ("numeric", make_pipeline(*numeric), random.sample(list(NUMBERS), random.randint(1, 4))),
        ("texts", make_pipeline(*categorical), TEXTS + random.sample(["rooms", "is_new"], random.randint(0, 1))),
        ("codes", draw_encoder(random, is_dense=True), random.choice([[], [2], [4, 6], slice(4, 5)])),
    ]
    columns = ColumnTransformer(
        random.sample(branches, 3),
        remainder=random.choice(["drop", "passthrough", preprocessing.StandardScaler()]),
        sparse_threshold=random.choice([0, 1, 1]),
        transformer_weights=random.choice([None, None, {"numeric": 0.1}]),
    )
    before = random.choice(["passthrough", "passthrough", preprocessing.FunctionTransformer(double_size_in_place)])
    union = make_union(preprocessing.MaxAbsScaler(), SimpleImputer())
    after = random.choice(["passthrough", "passthrough", draw_numeric_step(random), draw_numeric_step(random), union])
    pipeline = make_pipeline(before, columns, after, Recorder())
    return pipeline.set_output(transform="pandas") if returns_frames else pipeline


def fit_pipeline(random: Random, table: pd.DataFrame):
    """Draw until the library accepts the steps."""
    while True:
        pipeline = draw_pipeline(random)
        try:
            return pipeline.fit(table.copy(), np.arange(len(table)) % random.choice([2, 3]))
        except (ValueError, TypeError):
            continue


def draw_odd_batch(random: Random, tensors: list[np.ndarray]) -> list[np.ndarray]:
    rows = random.sample(range(len(tensors[0])), random.choice([1, 1, 4]))
    batch = [values[rows] for values in tensors]
    for values, odd_values in zip(batch, (ODD_NUMBERS, ODD_TEXTS), strict=True):
        for _ in range(random.randint(0, 2)):
            values.flat[random.randrange(values.size)] = random.choice(odd_values)
    return batch


def describe_matrix(matrix) -> str:
    """Return a text that differs for any other type, name, dtype, value or stored zero."""
    if isinstance(matrix, pd.DataFrame):
        return repr([(name, column.dtype, column.to_dict()) for name, column in matrix.items()])
    if sparse.issparse(matrix):
        entries = matrix.sorted_indices()
        return repr(
            (type(matrix), matrix.shape, *map(describe_matrix, (entries.indptr, entries.indices, entries.data)))
        )
    return repr((type(matrix), matrix.dtype, matrix.tolist()))


def observe(model, recorder: Recorder, batch: list[np.ndarray]) -> object:
    """Return the final estimator's inputs and the rows with unknown categories, or the error."""
    recorder.received_.clear()
    with collect_unknown_categories() as reports:
        try:
            model.predict(batch)
        except Exception as error:
            return repr(error)
    unknown = {column: rows.tolist() for column, rows in find_unknown_rows(reports, len(batch[0])).items()}
    return list(map(describe_matrix, recorder.received_)), unknown


def check_seed(seed: int) -> None:
    """Raise AssertionError unless the engine reproduces one random pipeline."""
    random = Random(seed)
    np.random.seed(seed)
    table = draw_table(seed, null=random.choice(["Bern", np.nan, None, ""]))
    inputs = declare_inputs(random.choice(["String", "String", "Category"]))
    outputs = (TensorSpec(name="prediction", datatype="FP64", shape=(1,)),)
    member = Member.model_construct(name="m")
    with warnings.catch_warnings(action="ignore"):
        pipeline = fit_pipeline(random, table)
        reference = TabularModel(describe_estimator(pipeline, 1), member, inputs, outputs)
        engine = PipelineEngine("engine").build(ModelTarget(member, reference, Path(), inputs, outputs, None))
        tensors = to_tensors(table)
        # The engine compares its first batches with the library, which would conceal a fault on the odd rows.
        for _ in range(CHECKED_BATCHES):
            observe(engine, pipeline[-1], [values[:1] for values in tensors])
        for batch in (tensors, *(draw_odd_batch(random, tensors) for _ in range(ODD_BATCHES))):
            for values in batch:
                values.flags.writeable = False
            expected = observe(reference, pipeline[-1], batch)
            actual = observe(engine, pipeline[-1], batch)
            assert actual == expected, f"seed {seed}\ngot {actual}\nexpected {expected}\n{batch}\n{pipeline}"


if __name__ == "__main__":
    first_seed, count = map(int, sys.argv[1:])
    for offset in range(count):
        check_seed(first_seed + offset)
