"""What `init` learns from the rows of `--data`, and what it must not conclude from them."""

from __future__ import annotations

import json
import urllib.request
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import catboost
import joblib
import lightgbm
import numpy as np
import onnx
import pandas as pd
import pytest
import xgboost
from onnx import TensorProto, helper, numpy_helper
from sklearn.linear_model import LinearRegression
from typer.testing import CliRunner

from ensemble_runtime.errors import DataError, EnsembleError
from ensemblectl.cli.main import app
from ensemblectl.clients.gateway.inference import predict as request_predictions
from ensemblectl.data.files import find_sources
from ensemblectl.data.inputs import DataOptions, read_inputs
from ensemblectl.running.local import planning
from ensemblectl.running.local.offline_plans import plan_few_rows
from ensemblectl.running.local.private_server import OfflineServer, read_offline_manifest
from support.library_warnings import IGNORE_LIBRARY_WARNINGS
from support.tables import init_table
from support.trees import predict, save

pytestmark = IGNORE_LIBRARY_WARNINGS

RANDOM = np.random.default_rng(0)
RATIOS = pd.DataFrame(
    {
        "ratio": RANDOM.choice([-np.inf, -1, 0.5, 2, np.inf], 200),
        "age": RANDOM.uniform(18, 80, 200).round(),
        "is_owner": RANDOM.random(200) < 0.5,
    }
)
TARGET = 100 + 10 * np.isinf(RATIOS.ratio) + 20 * (RATIOS.ratio > 0) + RATIOS.is_owner
CATBOOST = {"iterations": 5, "verbose": 0, "thread_count": 1, "allow_writing_files": False}


@pytest.fixture(autouse=True)
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def train_lightgbm(target: Any = TARGET, **parameters: Any) -> Any:
    return lightgbm.LGBMRegressor(n_estimators=5, n_jobs=1, verbose=-1, **parameters).fit(RATIOS, target)


def test_boosters_take_infinity_from_every_file_format() -> None:
    finite = RATIOS.assign(ratio=RATIOS.ratio.clip(-9, 9))
    models = [
        train_lightgbm(),
        xgboost.XGBRegressor(n_estimators=5, n_jobs=1).fit(finite, TARGET),
        catboost.CatBoostRegressor(**CATBOOST).fit(RATIOS, TARGET),
    ]
    finite.to_csv("sample.csv", index=False)
    RATIOS.to_csv("rows.csv", index=False)
    RATIOS.to_parquet("rows.parquet")
    Path("rows.json").write_text(json.dumps(RATIOS.to_dict("records")))
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, RATIOS.to_dict("records"))))

    served = init_table(*(save(model, Path()) for model in models), "--data", "sample.csv")

    assert served.types == {"ratio": "Float", "age": "Float", "is_owner": "Boolean"}
    expected = [predict(model, RATIOS) for model in models]
    for file in Path().glob("rows.*"):
        np.testing.assert_allclose(served.predict_members(file), expected, rtol=1e-5, err_msg=file.name)


def test_examples_are_plausible_numbers_that_are_no_row_of_the_sample() -> None:
    table = RATIOS.assign(ratio=RANDOM.uniform(1000, 2000, len(RATIOS)))
    table.to_csv("sample.csv", index=False)
    model = lightgbm.LGBMRegressor(n_estimators=5, n_jobs=1, verbose=-1).fit(table, TARGET)

    served = init_table(save(model, Path()), "--data", "sample.csv")

    (numbers,) = served.spec.inputs
    assert numbers.public_examples
    record = dict(zip(numbers.columns, map(float, numbers.examples), strict=False))
    assert record["age"] == pytest.approx(table.age.median(), rel=0.1)
    assert record["ratio"] == pytest.approx(table.ratio.median(), rel=0.1)
    assert record["ratio"] not in set(table.ratio)
    assert record["is_owner"] in (0, 1)


@pytest.mark.parametrize(("column", "is_allowed"), [("age", True), ("ratio", False)])
def test_infinity_needs_every_member_that_reads_its_column(column: str, is_allowed: bool) -> None:
    joblib.dump(LinearRegression().fit(RATIOS[[column]].clip(-9, 99), TARGET), "linear.joblib")
    RATIOS.to_csv("rows.csv", index=False)
    served = init_table(save(train_lightgbm(), Path()), "linear.joblib", "--allow-pickle", "--data", "rows.csv")
    if is_allowed:
        assert np.isfinite(served.predict(RATIOS)["prediction"]).all()
        return
    assert "infinite ratio" in served.stderr
    with pytest.raises(DataError, match="finite"):
        served.predict(RATIOS)


def test_later_texts_may_be_much_longer_than_the_sample() -> None:
    table = pd.DataFrame({"street": np.resize(["a" * 100, "b"], 200)})
    model = catboost.CatBoostRegressor(cat_features=["street"], **CATBOOST).fit(table, TARGET)
    table.to_csv("rows.csv", index=False)
    served = init_table(save(model, Path()), "--data", "rows.csv")
    later = pd.DataFrame({"street": ["c" * 700]})
    np.testing.assert_allclose(served.predict(later)["prediction"], predict(model, later), rtol=1e-5)


def write_convolution(width: int) -> str:
    """Write a network that takes any length from `width` on."""
    inputs = [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["n", 1, "length"])]
    outputs = [helper.make_tensor_value_info("y", TensorProto.FLOAT, ["n", 1, "shorter"])]
    weights = [numpy_helper.from_array(np.ones((1, 1, width), np.float32), "w")]
    graph = helper.make_graph([helper.make_node("Conv", ["x", "w"], ["y"])], "g", inputs, outputs, weights)
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), "net.onnx")
    return "net.onnx"


@pytest.mark.parametrize("width", [3, 1500])
def test_rows_of_tensors_set_a_limit_above_their_length(width: int) -> None:
    np.save("rows.npy", np.ones((2, 1, 1600), np.float32))
    served = init_table(write_convolution(width), "--task", "regression", "--data", "rows.npy")
    assert (served.spec.inputs[0].max_length, served.spec.outputs[0].shape) == (6400, (1, -1))
    assert served.models[0].predict([np.ones((1, 1, 6400), np.float32)])[0].shape == (1, 1, 6401 - width)


def test_minimum_length_is_found_or_the_error_names_the_options() -> None:
    assert init_table(write_convolution(1100), "--task", "regression").spec.inputs[0].shape == (1, -1)
    with pytest.raises(EnsembleError, match=r"--data.*--shape"):
        init_table(write_convolution(40_000), "--task", "regression")


@pytest.mark.extended
def test_quantiles_with_infinite_rows_are_profiled_verified_and_served() -> None:
    models = [train_lightgbm(objective="quantile", alpha=level) for level in (0.9, 0.1)]
    paths = [str(save(model, Path(), f"m{index}.txt")) for index, model in enumerate(models)]
    RATIOS.assign(label=TARGET).to_csv("rows.csv", index=False)
    with mock.patch.object(planning, "Profiler", wraps=planning.Profiler) as profiler:
        result = CliRunner().invoke(app, ["init", *paths, "--data", "rows.csv", "--labels", "label", "--strict"])
    assert result.exit_code == 0, (result.stderr, result.exception)
    assert [call.args[-1] is not None for call in profiler.call_args_list] == [True]
    assert "synthetic" not in result.stderr
    Path("e.yaml").write_text(result.stdout)

    expected = np.sort(np.hstack([predict(model, RATIOS) for model in models]))
    with closing(OfflineServer(read_offline_manifest(Path("e.yaml")), (), make_plan=plan_few_rows)) as server:
        model = server.model
        inputs, _ = read_inputs(find_sources(Path("rows.csv")), model, DataOptions())
        served = request_predictions(model, inputs, rows_per_request=64, parameters={})
        np.testing.assert_allclose(served.outputs["prediction"], expected, rtol=1e-5)
        for copies in (1, 100):  # a large body has another parser
            rows = np.tile(RATIOS.to_numpy(float), (copies, 1))
            tensor = {"name": "input", "datatype": "FP32", "shape": rows.shape, "data": rows.ravel().tolist()}
            response = post(model.base + model.infer_path, {"inputs": [tensor]})
            np.testing.assert_allclose(response["outputs"][0]["data"][: expected.size], expected.ravel(), rtol=1e-5)
            response = post(
                f"{model.base}/v1/models/{model.model}:predict", {"instances": RATIOS.to_dict("records") * copies}
            )
            np.testing.assert_allclose(response["predictions"][: len(expected)], expected, rtol=1e-5)


def post(url: str, document: object) -> Any:
    with urllib.request.urlopen(url, json.dumps(document).encode(), 60) as response:
        return json.load(response)


@pytest.mark.extended
def test_strict_fails_for_a_member_that_predicts_the_logarithm() -> None:
    paths = [save(train_lightgbm(), Path(), "price.txt"), save(train_lightgbm(np.log(TARGET)), Path(), "log.txt")]
    RATIOS.to_csv("rows.csv", index=False)
    with pytest.raises(EnsembleError, match="different things"):
        CliRunner().invoke(app, ["init", *map(str, paths), "--data", "rows.csv", "--strict"], catch_exceptions=False)
