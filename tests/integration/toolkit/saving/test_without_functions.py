"""Without functions, `save` writes no custom code, unless clients would notice that the transform is missing."""

from __future__ import annotations

import json
import sys
import urllib.request
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
from lightgbm import LGBMRegressor
from sklearn.compose import make_column_transformer
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.linear_model import Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, OneHotEncoder
from xgboost import XGBRegressor

import ensemblectl
from ensemblectl.util.manifests.files import read_manifest
from support.fixed_profiles import pin_plan
from support.library_warnings import IGNORE_LIBRARY_WARNINGS
from support.main_job import Workspace, read_json
from support.tables import ServedTable

pytestmark = IGNORE_LIBRARY_WARNINGS

ENSEMBLECTL = Path(sys.executable).with_name("ensemblectl")
RANDOM = np.random.default_rng(0)
HOUSES = pd.DataFrame(
    {
        "area": RANDOM.uniform(40, 200, 120).round(1),
        "fence": pd.Categorical(RANDOM.choice(["None", "NA", "Wire"], 120)),
        "rooms": RANDOM.integers(1, 6, 120),
        "lot": np.arange(120),
    }
)
PRICES = HOUSES.area + 80.0 * HOUSES.fence.cat.codes + 20 * HOUSES.rooms


def fit_lightgbm(table):
    return LGBMRegressor(n_estimators=5, n_jobs=1, verbose=-1).fit(table, PRICES)


def fit_pipeline(table, step, columns):
    return make_pipeline(make_column_transformer((step, columns)), Ridge()).fit(table, PRICES)


def save(folder, model, data):
    report = ensemblectl.save(folder, {"model": model}, data=data[:20], verify=False)
    return report, read_manifest(report.manifest).ensemble.spec


@pytest.fixture(scope="module")
def boosters(tmp_path_factory):
    """Two boosters that take other columns in other orders. Neither reads `lot`."""
    workspace = Workspace(ENSEMBLECTL, tmp_path_factory.mktemp("boosters"))
    first = fit_lightgbm(HOUSES[["rooms", "fence", "area"]])
    second = XGBRegressor(n_estimators=5, n_jobs=1, enable_categorical=True).fit(HOUSES[["fence", "area"]], PRICES)
    members = {"first": first, "second": second}
    report = ensemblectl.save(workspace.folder / "houses", members, data=HOUSES[:40], verify=False, explain=True)

    def predict(table):
        return (first.predict(table[["rooms", "fence", "area"]]) + second.predict(table[["fence", "area"]])) / 2

    with workspace.serve(str(pin_plan(report.manifest, batch_size=256))) as url:
        yield SimpleNamespace(url=url, manifest=report.manifest, predict=predict)


def test_folder_has_neither_code_nor_a_pickle(boosters):
    spec = read_manifest(boosters.manifest).ensemble.spec

    assert not spec.custom_code_fields
    assert not spec.pickle_fields
    assert not boosters.manifest.with_name("functions.zip").exists()
    assert spec.verification is not None
    assert all(member.can_fuse for member in spec.members)


@pytest.mark.parametrize("orient", ["records", "values"])
def test_each_record_gets_one_number(boosters, orient):
    instances = json.loads(HOUSES.to_json(orient=orient))

    response = read_json(f"{boosters.url}/v1/models/houses:predict", {"instances": instances})

    assert response["predictions"] == pytest.approx(boosters.predict(HOUSES).tolist())


def test_tensors_have_the_names_of_an_ensemble_with_functions(boosters):
    numbers = {"name": "numbers", "datatype": "FP64", "shape": [1, 3], "data": [90.5, 3, 7]}
    texts = {"name": "texts", "datatype": "BYTES", "shape": [1, 1], "data": ["unknown"]}
    house = pd.DataFrame({"area": [90.5], "rooms": 3, "fence": pd.Categorical([None], dtype=HOUSES.fence.dtype)})

    (output,) = read_json(f"{boosters.url}/v2/models/houses/infer", {"inputs": [numbers, texts]})["outputs"]

    assert (output["name"], output["shape"]) == ("prediction", [1])
    assert output["data"] == pytest.approx(boosters.predict(house).tolist())


def test_categories_none_and_na_survive_csv(boosters):
    body = HOUSES.to_csv(index=False).encode()
    request = urllib.request.Request(f"{boosters.url}/invocations", body, {"Content-Type": "text/csv"})

    with urllib.request.urlopen(request) as response:
        assert json.load(response)["predictions"] == pytest.approx(boosters.predict(HOUSES).tolist())


def test_strict_encoder_is_warmed_up_with_private_examples(tmp_path):
    table = pd.DataFrame({"owner": [f"owner {row}" for row in range(120)]})
    model = fit_pipeline(table, OneHotEncoder(), ["owner"])

    _, spec = save(tmp_path, model, table)

    assert not spec.custom_code_fields
    assert spec.inputs[0].public_examples is False
    np.testing.assert_allclose(ServedTable(spec).predict(table)["prediction"], model.predict(table))


def test_typical_numbers_are_private_examples(boosters):
    (numbers,) = [spec for spec in read_manifest(boosters.manifest).ensemble.spec.inputs if "area" in spec.columns]
    area = float(numbers.examples[numbers.columns.index("area")])

    assert area == pytest.approx(HOUSES.area[:40].median(), rel=0.1)
    assert f'"area": {area:g}' not in json.dumps(read_json(f"{boosters.url}/openapi.json"))


@pytest.mark.parametrize("column", ["area", "rooms"])
def test_strict_encoder_gets_only_numbers_that_it_knows(tmp_path, column):
    table = HOUSES[[column]]
    _, spec = save(tmp_path, fit_pipeline(table, OneHotEncoder(), [column]), table)

    assert spec.inputs[0].public_examples is False
    assert set(map(float, spec.inputs[0].examples)) <= set(table[column])


def test_network_reads_the_pixels_of_a_record(tmp_path):
    import torch

    class Network(torch.nn.Linear):
        def forward(self, pixels):
            return super().forward(pixels / 255)

    network = Network(3, 2).eval()
    rows = np.arange(12, dtype=np.uint8).reshape(4, 3)

    _, spec = save(tmp_path, network, [{"signal": row} for row in rows])

    assert not spec.custom_code_fields
    assert [(tensor.name, tensor.datatype) for tensor in spec.inputs] == [("signal", "UINT8")]
    (served,) = ServedTable(spec).models[0].predict([rows])
    np.testing.assert_allclose(served, network(torch.tensor(rows)).detach().numpy(), atol=1e-5)


def read_hour(table):
    return table.x.dt.hour.to_frame()


@pytest.mark.parametrize(
    ("values", "step", "columns", "cause"),
    [
        (HOUSES.area.astype("float32"), "passthrough", ["x"], "float32"),
        (HOUSES.fence.cat.as_ordered(), OneHotEncoder(), ["x"], "categories of its dtype"),
        (["a quiet street", "near the station"] * 60, CountVectorizer(), "x", "free texts"),
        (pd.date_range("2024-01-01", periods=120, freq="h", tz="UTC"), FunctionTransformer(read_hour), ["x"], "zone"),
    ],
)
def test_transform_stays_if_it_changes_values_or_limits(tmp_path, values, step, columns, cause):
    table = pd.DataFrame({"x": values})

    report, spec = save(tmp_path, fit_pipeline(table, step, columns), table)

    assert spec.transforms
    (warning,) = [warning for warning in report.warnings if "custom code" in warning]
    assert cause in warning


def test_saving_again_adds_and_removes_the_transform(tmp_path):
    model = fit_lightgbm(HOUSES)
    save(tmp_path, model, HOUSES)

    report, spec = save(tmp_path, model, HOUSES.assign(remark="sold"))
    assert spec.custom_code_fields
    assert any("no member reads the strings of remark" in warning for warning in report.warnings)

    _, spec = save(tmp_path, model, HOUSES)
    assert not spec.custom_code_fields
    assert not (tmp_path / "functions.zip").exists()
