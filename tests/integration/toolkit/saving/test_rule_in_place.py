"""The workers apply a plain rule themselves, with the results that cells and the combiner give."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
import requests
import yaml
from sklearn.ensemble import RandomForestClassifier
from sklearn.tree import DecisionTreeClassifier

import ensemblectl
from ensemble_runtime.models.combine.disagreement import SIGNALS, disagreement
from support.saving import post_record, predict_concurrently, serve
from support.testbed.processes import wait_for

ROWS = np.random.default_rng(0).integers(0, 50, size=(200, 2))
LABELS = (ROWS[:, 0] > ROWS[:, 1]).astype(int)
MODELS = {
    "forest": RandomForestClassifier(5, max_depth=3, random_state=0).fit(ROWS, LABELS),
    "tree": DecisionTreeClassifier(max_depth=2, random_state=0).fit(ROWS, LABELS),
}
RECORDS = [{"a": a, "b": b} for a, b in ROWS[:24].tolist()]
OWN = {name: model.predict_proba(ROWS[:24]) for name, model in MODELS.items()}
FORMS = ["record", "postprocess", "batched"]


def to_row(record):
    return np.array([[record["a"], record["b"]]])


def to_rows(frame):
    return frame[["a", "b"]].to_numpy(float)


def double(probabilities, record):
    return 2 * probabilities[0]


def save(folder, form, **serving):
    members = {name: (model, to_rows if form == "batched" else to_row) for name, model in MODELS.items()}
    report = ensemblectl.save(
        folder / "saved",
        members,
        data=pd.DataFrame(RECORDS) if form == "batched" else RECORDS,
        weights={"forest": 3, "tree": 1},
        postprocess=double if form == "postprocess" else None,
        batched=form == "batched",
        verify=False,
        manifest={"spec": {"serving": serving}},
    )
    return report.manifest


def compute_mean(forest_weight=3):
    return np.average(list(OWN.values()), axis=0, weights=[forest_weight, 1])


def has_combiner(url):
    return 'role="combiner"' in requests.get(f"{url}/metrics", timeout=60).text


@pytest.fixture(scope="module", params=FORMS)
def service(request, tmp_path_factory):
    with serve(save(tmp_path_factory.mktemp("rule"), request.param)) as (url, _):
        yield url, 2 if request.param == "postprocess" else 1


def test_requests_get_the_weighted_mean_without_a_combiner(service):
    url, factor = service
    np.testing.assert_allclose(predict_concurrently(url, RECORDS), factor * compute_mean(), atol=1e-6)
    assert not has_combiner(url)


def test_members_and_their_disagreement_are_returned(service):
    url, factor = service
    inputs = [{"name": key, "datatype": "INT64", "shape": [24], "data": [r[key] for r in RECORDS]} for key in "ab"]
    body = {"inputs": inputs, "parameters": {"return_members": True, "disagreement": True}}
    response = requests.post(f"{url}/v2/models/saved/infer", json=body, timeout=60)
    assert response.status_code == 200, response.text
    outputs = {output["name"]: np.reshape(output["data"], output["shape"]) for output in response.json()["outputs"]}
    combined = next(iter(outputs))
    for member, expected in OWN.items():
        np.testing.assert_allclose(outputs[f"{combined}@{member}"], factor * expected, atol=1e-6)
    signals = np.stack([outputs[f"disagreement.{signal}"] for signal in SIGNALS], axis=1)
    np.testing.assert_allclose(signals, disagreement(np.stack(list(OWN.values())), [3, 1]), atol=1e-5)


def test_none_in_an_array_is_a_missing_value_for_trees(service):
    url, factor = service
    own = [model.predict_proba(to_row({"a": None, "b": 3}))[0] for model in MODELS.values()]
    response = post_record(url, {"a": None, "b": 3})
    assert response.status_code == 200, response.text
    assert response.json()["predictions"][0] == pytest.approx(factor * np.average(own, axis=0, weights=[3, 1]))


@pytest.mark.parametrize(("form", "hosting"), [("record", "PerCell"), ("batched", "PerCell"), ("batched", "Isolated")])
def test_prediction_log_has_each_member(tmp_path, form, hosting):
    log = {"uri": f"file://{tmp_path}/log", "sampleRatio": 1, "includeInputs": True}
    with serve(save(tmp_path, form, predictionLog=log, hosting=hosting)) as (url, _):
        body = {"instances": RECORDS, "parameters": {"return_label": True}}
        response = requests.post(f"{url}/v1/models/saved:predict", json=body, timeout=60)
        assert response.status_code == 200, response.text
        assert has_combiner(url) is (hosting == "Isolated")
    assert [result["label"] for result in response.json()["predictions"]] == compute_mean().argmax(axis=1).tolist()

    table = pd.concat(map(pd.read_parquet, (tmp_path / "log").rglob("*.parquet"))).sort_values("row")
    (column,) = [name.removesuffix("@tree") for name in table if name.startswith("output_") and name.endswith("@tree")]
    np.testing.assert_allclose(np.stack(table[column]), compute_mean(), atol=1e-6)
    for member, expected in OWN.items():
        np.testing.assert_allclose(np.stack(table[f"{column}@{member}"]), expected, atol=1e-6)


def test_weights_change_while_it_serves(tmp_path):
    manifest = save(tmp_path, "record")
    document = yaml.safe_load(manifest.read_text())
    with serve(manifest, "--watch") as (url, _):
        document["spec"]["members"][0]["weight"] = 2.5
        manifest.write_text(yaml.safe_dump(document))

        def has_new_weights():
            return np.allclose(predict_concurrently(url, RECORDS), compute_mean(2.5), atol=1e-6)

        wait_for(has_new_weights, "the new weights")
        assert not has_combiner(url)
