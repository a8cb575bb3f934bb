"""However an ensemble is saved, a record beyond a member's domain gets the outcome of the user's own models."""

import json

import numpy as np
import pandas as pd
import pytest
import requests
import torch
from torch import nn
from xgboost import XGBRegressor

import ensemblectl
from support.fixed_profiles import pin_plan
from support.library_warnings import IGNORE_LIBRARY_WARNINGS
from support.saving import serve, sum_metric

pytestmark = [IGNORE_LIBRARY_WARNINGS, pytest.mark.timeout(600)]

ORIGINAL_CALLS = "ensemble_transform_original_calls_total"
SIGNALS = pd.DataFrame(np.random.default_rng(0).normal(size=(8, 4)), columns=list("abcd"))
GAPS = SIGNALS.mask(np.eye(8, 4, dtype=bool))
"""The first four rows have NaN."""
EXTREMES = GAPS.fillna(1e16)
HOUSES = pd.DataFrame({"area": np.arange(30.0), "fence": ["none", "wire", "wood"] * 10})
CELLS = {"spec": {"devices": {"cpuCoresPerDevice": 1}}}


class Pooling(nn.Linear):
    """ONNX Runtime's pooling drops NaN."""

    def forward(self, x):
        return super().forward(nn.functional.max_pool1d(x.unsqueeze(1), 2).squeeze(1))


def to_row(record):
    return np.array([list(record.values())], np.float32)


def to_rows(frame):
    return frame.to_numpy(np.float32)


def add_halves(outputs, _):
    return (outputs["first"] + outputs["second"]) / 2


def keep_mean(mean, _):
    return mean


def save(folder, models, preprocess, file_format, **options):
    members = {name: model if preprocess is None else (model, preprocess) for name, model in models.items()}
    report = ensemblectl.save(folder / "saved", members, verify=False, **options)
    assert set(report.formats.values()) == {file_format}
    return pin_plan(report.manifest, batch_size=8)


def post(url, body, status=200):
    """Unlike `requests`, `json` writes NaN."""
    response = requests.post(url, json.dumps(body), timeout=60)
    assert response.status_code == status, response.text
    return response.json()


def predict(url, records):
    return post(f"{url}/v1/models/saved:predict", {"instances": records})["predictions"]


@pytest.mark.parametrize(
    ("preprocess", "options"),
    [
        pytest.param(None, {}, id="no function"),
        pytest.param(None, {"manifest": CELLS}, id="no function, in cells", marks=pytest.mark.slow),
        pytest.param(to_row, {"manifest": CELLS}, id="rule, in cells"),
        pytest.param(to_rows, {"combine": add_halves, "batched": True}, id="batched combine"),
        pytest.param(
            to_rows, {"postprocess": keep_mean, "batched": True}, id="batched postprocess", marks=pytest.mark.slow
        ),
    ],
)
def test_signal_with_a_gap_gets_no_score(tmp_path, preprocess, options):
    torch.manual_seed(0)
    models = {"first": Pooling(2, 3).eval(), "second": Pooling(2, 3).eval()}
    with torch.no_grad():
        outputs = {name: model(torch.tensor(to_rows(EXTREMES))) for name, model in models.items()}
        assert models["first"](torch.tensor(to_rows(GAPS[:4]))).isnan().all()
    records = EXTREMES.to_dict("records")

    with serve(save(tmp_path, models, preprocess, "ONNX", data=SIGNALS, **options)) as (url, _):
        usual = [predict(url, [record])[0] for record in records[4:]]
        assert sum_metric(url, ORIGINAL_CALLS) == 0
        extreme = [predict(url, [record])[0] for record in records[:4]]
        assert sum_metric(url, ORIGINAL_CALLS) == 4 * len(models)
        for served in (extreme + usual, predict(url, records)):
            np.testing.assert_allclose(served, add_halves(outputs, None), rtol=1e-4, atol=1e-5)

        for record in GAPS[:4].to_dict("records"):
            if "batched" in options:
                assert predict(url, [record]) == [[None] * 3]
            else:  # JSON cannot encode the output of a rule
                assert "is NaN" in post(f"{url}/v1/models/saved:predict", {"instances": [record]}, 400)["error"]

        if "combine" not in options:
            tensor = {"name": "numbers", "datatype": "FP64", "shape": GAPS.shape, "data": EXTREMES.values.tolist()}
            body = {"inputs": [tensor], "parameters": {"return_members": True, "disagreement": True}}
            outputs = post(f"{url}/v2/models/saved/infer", body)["outputs"]
            assert any("second" in output["name"] for output in outputs)
            assert any("disagreement" in output["name"] for output in outputs)
            assert {output["shape"][0] for output in outputs} == {len(GAPS)}


def to_categories(frame):
    return frame.astype({"fence": "category"})


@pytest.mark.parametrize(
    ("preprocess", "options"),
    [
        pytest.param(lambda frame: frame, {}, id="rule"),
        pytest.param(None, {"combine": add_halves}, id="bare estimators"),
    ],
)
def test_unknown_category_of_xgboost_is_not_taken_as_missing(tmp_path, preprocess, options):
    table = to_categories(HOUSES)
    model = XGBRegressor(n_estimators=3, n_jobs=1, enable_categorical=True).fit(table, table.fence.cat.codes)
    odd = HOUSES[:4].assign(fence=["none", "wire", "wood", "zinc"])
    with pytest.raises(ValueError, match="category"):
        model.predict(to_categories(odd))

    manifest = save(
        tmp_path, {"first": model, "second": model}, preprocess, "XGBoost", data=table, batched=True, **options
    )
    with serve(manifest) as (url, _):
        assert np.ravel(predict(url, HOUSES.to_dict("records"))) == pytest.approx(model.predict(table), abs=1e-5)
        assert sum_metric(url, ORIGINAL_CALLS) == 0
        post(f"{url}/v1/models/saved:predict", {"instances": odd.to_dict("records")}, 400)
        assert sum_metric(url, ORIGINAL_CALLS) > 0
