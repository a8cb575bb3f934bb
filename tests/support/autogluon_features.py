"""Compares the fast features with AutoGluon's generators. It runs in AutoGluon's environment, which may lack pytest."""

from __future__ import annotations

import logging
from datetime import datetime, timedelta
from typing import Any
from unittest import TestCase
from unittest.mock import patch

import numpy as np
import pandas as pd
from autogluon.features.generators import AutoMLPipelineFeatureGenerator, IdentityFeatureGenerator

from ensemble_runtime.integrations.autogluon import fast_features
from ensemble_runtime.integrations.autogluon.columns import build_inputs, describe_columns
from ensemble_runtime.integrations.autogluon.fast_features import FastFeatures, UnsupportedError
from ensemble_runtime.integrations.autogluon.features import FeatureGenerator
from ensemble_runtime.integrations.autogluon.transform import select_generator

ROWS = 200
RANDOM = np.random.default_rng(0)
UNUSUAL = [
    *[("count", np.nan), ("small", 300), ("count", 2.0**60), ("single", 1e300)],
    *[("spelled", text) for text in ("03/04/2021", "2023-02-30", "1500-01-01", "2021-01-01T24:00:00", "soon")],
    *[("naive", "2021-01-01T00:00:00+02:00"), ("aware", "2021-01-01T00:00:00"), ("naive", "9999-01-01T00:00:00")],
]


def choose(*values: Any) -> list[Any]:
    return [values[index] for index in RANDOM.integers(len(values), size=ROWS)]


def make_moments() -> list[datetime]:
    return [datetime(1950, 1, 1) + timedelta(seconds=seconds) for seconds in RANDOM.uniform(0, 4e9, ROWS)]


def make_training_table() -> pd.DataFrame:
    columns = {
        "double": RANDOM.normal(size=ROWS),
        "single": RANDOM.normal(size=ROWS).astype(np.float32),
        "count": RANDOM.integers(0, 50, ROWS),
        "small": RANDOM.integers(0, 50, ROWS).astype(np.int8),
        "flag": choose(True, False),
        "optional flag": choose(True, False, None),
        "two integers": choose(3, 7),
        "two singles": np.array(choose(0.1, 0.7), np.float32),
        "two strings": choose("north", "south"),
        "one string": choose("yes", None),
        "city": [*choose("Oslo", "Zürich", " Lima", "None", None)[1:], "rare"],
        "shop": pd.Categorical(choose(10_000_001, 10_000_002, 5)),
        "plan": pd.Categorical(choose("a", "b", "c")),
        "naive": make_moments(),
        "aware": pd.to_datetime(make_moments(), utc=True).tz_convert("Europe/Oslo"),
        "spelled": [str(moment.date()) for moment in make_moments()],
    }
    return pd.DataFrame(columns)


def make_request_columns() -> dict[str, Any]:
    """Return values that the fast path must handle by itself."""
    texts = [moment.isoformat() for moment in make_moments()[:10]]
    with_offsets = [text + offset for text, offset in zip(texts, choose("+00:00", "-09:30", "+13:00"), strict=False)]
    return {
        "double": choose(np.nan, 1e200, *RANDOM.normal(size=5)),
        "single": choose(np.nan, 1e-60, *RANDOM.normal(size=5)),
        "count": RANDOM.integers(-(2**53), 2**53, ROWS),
        "small": RANDOM.integers(-128, 128, ROWS),
        "flag": choose(0, 1, np.nan),
        "optional flag": choose("true", "false", "True", ""),
        "two integers": choose(3, 7, 0, 1, np.nan),
        "two singles": choose(0.1, 0.7, 0.5, np.nan),
        "two strings": choose("north", "south", "east", ""),
        "one string": choose("yes", "no", ""),
        "city": choose("Oslo", "oslo", "Zürich", "Lima", " Lima", "None", "nan", "rare", ""),
        "shop": choose(10_000_001, 10_000_002, 5, 5.5, 0, np.nan),
        "plan": choose("a", "b", "c", "d", ""),
        "naive": choose("", *texts),
        "aware": choose("", *with_offsets),
        "spelled": choose("", "2021-03-04", "2021-03-04 05:06:07", "2021-03-04T05:06:07.8Z", *texts, *with_offsets),
    }


def fit_generator(table: pd.DataFrame, **options: Any) -> tuple[FeatureGenerator, Any]:
    generator = AutoMLPipelineFeatureGenerator(verbosity=0, **options)
    dtypes = dict(generator.fit_transform(table).dtypes)
    columns = describe_columns(generator, {})
    content = {
        "generator": generator,
        "dtypes": dtypes,
        "spellings": {column.name: column.spellings for column in columns},
        "float32_columns": ["single", "two singles"],
    }
    specs = build_inputs(columns)
    return FeatureGenerator(content, specs), specs


def to_inputs(columns: dict[str, Any], specs: Any) -> list[np.ndarray]:
    tables = [np.array([columns[name] for name in spec.columns]).T for spec in specs]
    return [np.char.encode(table) if spec.text else table for table, spec in zip(tables, specs, strict=True)]


def generate_or_describe_error(generator: Any, inputs: list[np.ndarray]) -> Any:
    try:
        return generator.generate(inputs)
    except (ValueError, TypeError) as error:
        return repr(error)


def check_results(reference: FeatureGenerator, specs: Any) -> None:
    fast = FastFeatures(reference, specs)
    columns = make_request_columns()
    inputs = to_inputs(columns, specs)
    with patch.object(reference, "generate", side_effect=AssertionError("ordinary rows reached pandas")):
        features = fast.generate(inputs)
    np.testing.assert_array_equal(features, reference.generate(inputs))
    for row in range(10):
        np.testing.assert_array_equal(features[[row]], reference.generate([table[[row]] for table in inputs]))

    first_row = {name: values[:1] for name, values in columns.items()}
    for name, value in UNUSUAL:
        inputs = to_inputs(first_row | {name: [value]}, specs)
        np.testing.assert_equal(generate_or_describe_error(fast, inputs), generate_or_describe_error(reference, inputs))


def check_boolean_spellings(reference: FeatureGenerator, specs: Any) -> None:
    columns = {name: values[:1] for name, values in make_request_columns().items()}
    for text, value in (("true", True), ("False", False), ("FALSE", False)):
        frame = reference.build_frame(to_inputs(columns | {"optional flag": [text]}, specs))
        assert frame["optional flag"].tolist() == [value]


def check_fallbacks(reference: FeatureGenerator, specs: Any) -> None:
    assert isinstance(select_generator(reference, specs), FastFeatures)
    wrong_weekday = patch.dict(fast_features._DATE_FEATURES, {".dayofweek": datetime.isoweekday})
    with wrong_weekday, TestCase().assertRaisesRegex(UnsupportedError, "other features"):
        FastFeatures(reference, specs)

    class CustomGenerator(IdentityFeatureGenerator):
        """No probe could show what a user's code does with other values."""

    custom, specs = fit_generator(make_training_table()[["double"]], post_generators=[CustomGenerator()])
    assert select_generator(custom, specs) is custom


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    fitted = fit_generator(make_training_table())
    check_results(*fitted)
    check_boolean_spellings(*fitted)
    check_fallbacks(*fitted)
