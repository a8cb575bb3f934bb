"""Explanations from the user's side: a blend from `init`, an ensemble from `save`, and an AutoGluon stack."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest

import ensemblectl
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.server.explanations.background import choose_background_rows
from support import trees
from support.autogluon_predictors import provide_autogluon
from support.browser import Browser, find_chromium
from support.fixed_profiles import pin_plan
from support.main_job import Workspace, read_json, run
from support.saving import make_customers
from support.shapley import compute_exact_values
from support.third_party import provide_shap

ROOT = Path(__file__).parents[5]
ENSEMBLECTL = Path(sys.executable).with_name("ensemblectl")
MARKUP = "<b>unused</b>"


def make_table(rows=400):
    """Return eight columns with categories and gaps. The first is constant in training, so no model uses it."""
    table = trees.make_table(rows)
    random = np.random.default_rng(1)
    table.insert(0, MARKUP, random.normal(size=rows).round(2))
    return table.assign(visits=random.poisson(2, rows), height=random.normal(size=rows).round(1))


def to_records(table):
    return json.loads(table.to_json(orient="records", date_format="iso"))


def explain_with_libraries(predict, record, background):
    """Return the exact Shapley value of each column, and the base value."""

    def predict_masks(masks):
        both = pd.concat([background, record], ignore_index=True)
        sources = np.where(masks[:, None], len(background), np.arange(len(background))[None, :, None])
        sources = sources.reshape(-1, both.shape[1])
        mixed = pd.DataFrame({name: both[name].iloc[sources[:, i]].array for i, name in enumerate(both)})
        return predict(mixed).reshape(len(masks), -1).mean(axis=1)

    values = compute_exact_values(predict_masks, background.shape[1])
    return {"values": dict(zip(background, values, strict=True)), "base_value": predict(background).mean()}


def assert_agrees(explanation, exact, unused):
    values, errors = explanation["values"], explanation["standard_errors"]
    assert explanation["base_value"] == pytest.approx(exact["base_value"], abs=1e-5)
    assert explanation["base_value"] + sum(values.values()) == pytest.approx(explanation["prediction"], abs=1e-6)
    assert values.keys() == exact["values"].keys()
    for name, value in exact["values"].items():
        assert abs(values[name] - value) <= 2 * errors[name] + 1e-6, name  # a confidence interval of 95%
    assert values[unused] == pytest.approx(0, abs=1e-7)
    assert max(map(abs, values.values())) > 5 * np.median(list(errors.values()))  # the errors are not vacuous


def assert_agrees_with_shap(url, table, tmp_path, *, unused, row=3, element=1):
    records = to_records(table)
    (explanation,) = read_json(f"{url}:explain", {"instances": [records[row]], "class": element})["explanations"]
    background = [records[index] for index in choose_background_rows(len(records))]
    document = {"background": background, "record": records[row], "element": element, "output": explanation["output"]}
    (tmp_path / "table.json").write_text(json.dumps(document))
    exact = run(provide_shap(), ROOT / "tests/support/exact_shap.py", f"{url}:predict", tmp_path / "table.json")
    assert_agrees(explanation, json.loads(exact.stdout), unused)


@pytest.fixture(scope="module")
def blend(tmp_path_factory):
    """LightGBM and CatBoost, imported with `--explain` and served."""
    workspace = Workspace(ENSEMBLECTL, tmp_path_factory.mktemp("blend"))
    table = make_table()
    models = [trees.train(library, table.assign(**{MARKUP: 0.0})) for library in ("LightGBM", "CatBoost")]
    files = [trees.save(model, workspace.folder).name for model in models]
    table.assign(customer=[f"c{row}" for row in table.index]).to_csv(workspace.folder / "rows.csv", index=False)
    lines = (workspace.folder / "rows.csv").read_text().splitlines(keepends=True)
    (workspace.folder / "few.csv").write_text("".join(lines[:5]))
    done = workspace.run("init", *files, "--name", "churn", "--data", "rows.csv", "--explain", "--no-verify")
    assert "100 rows of --data" in done.stderr
    (workspace.folder / "ensemble.yaml").write_text(done.stdout)
    manifest = pin_plan(workspace.folder / "ensemble.yaml", batch_size=256)

    def predict(rows):
        return np.mean([model.predict_proba(rows)[:, 1] for model in models], axis=0)

    with workspace.serve(manifest.name) as base:
        url = f"{base}/v1/models/churn"
        explanations = read_json(f"{url}:explain", {"instances": to_records(table[:4])})["explanations"]
        values = pd.DataFrame([each["values"] for each in explanations])
        yield SimpleNamespace(**locals())


def test_blend_agrees_with_its_libraries(blend):
    background = blend.table.iloc[choose_background_rows(len(blend.table))]

    for row in (0, 3):
        explanation = blend.explanations[row]
        record = blend.table[row : row + 1]
        assert (explanation["output"], explanation["class"]) == ("probabilities", "1")
        assert explanation["prediction"] == pytest.approx(blend.predict(record)[0], abs=1e-6)
        assert_agrees(explanation, explain_with_libraries(blend.predict, record, background), MARKUP)


def test_row_can_be_a_list_in_the_order_of_training(blend):
    records = to_records(blend.table[:4])

    by_name = read_json(f"{blend.url}:predict", {"instances": records})

    assert read_json(f"{blend.url}:predict", {"instances": [list(record.values()) for record in records]}) == by_name


def test_predict_and_score_write_the_explanations_of_the_server(blend):
    options = ["--data", "few.csv", "--id", "customer"]
    shown = blend.workspace.run("predict", blend.base, *options, "--explain").stdout
    blend.workspace.run("predict", blend.base, *options, "--explain", "--save", "explained.parquet")
    blend.workspace.run("score", blend.manifest, *options, "--explain-class", "0", "--out", "scores")

    assert "largest contributions" in shown and "c3" in shown
    for path, sign in (("explained.parquet", 1), ("scores", -1)):
        written = pd.read_parquet(blend.workspace.folder / path)
        assert written["customer"].tolist() == ["c0", "c1", "c2", "c3"] and "probabilities" in written
        columns = [f"explanation.values.{name}" for name in blend.values]
        np.testing.assert_allclose(written[columns], sign * blend.values, atol=1e-6)


def test_push_treats_the_background_as_the_users_data(blend):
    done = blend.workspace.run("push", "ensemble.yaml", "s3://models/churn", "--dry-run")

    assert re.search(r"explanation\.background .*contains your data", done.stdout)


@pytest.mark.browser
def test_web_ui_draws_a_waterfall(blend, tmp_path):
    measure = "[...document.querySelectorAll('.step')].map(bar => bar.getBoundingClientRect().toJSON())"
    with Browser(find_chromium(), tmp_path) as browser:
        browser.open(blend.base)
        browser.shows("Explain", where="#try")
        browser.choose("#file", blend.workspace.folder / "few.csv")
        browser.shows("Loaded the first row")
        browser.run("document.getElementById('explain').click()")
        text = browser.shows("Explanation of probabilities, class 1", "Base value", "Prediction", where="#answer")
        start, *steps, end = browser.run(measure)

    values = blend.values.loc[0].sort_values(key=abs, ascending=False, kind="stable")
    assert [line.partition(" = ")[0] for line in text.splitlines() if " = " in line] == values.index.tolist()
    scale = steps[0]["width"] / abs(values.iloc[0])
    level = start["left"]
    for bar, value in zip(steps, values, strict=True):
        assert bar["left"] == pytest.approx(min(level, level + scale * value), abs=1)
        level += scale * value
    assert end["left"] == pytest.approx(level, abs=1)


def add_features(customers):
    features = pd.DataFrame({"per_month": customers.charges / (customers.tenure + 1), "year": customers.joined.dt.year})
    features["is_basic"] = (customers.plan == "basic") & customers.is_paperless
    features["distance"] = customers.distance * (customers.region == "north")
    return features.astype(float)


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """Two boosters behind a function that derives their features from eight columns."""
    import lightgbm

    workspace = Workspace(ENSEMBLECTL, tmp_path_factory.mktemp("saved"))
    table, has_left = make_customers(400)
    table = table.assign(distance=np.random.default_rng(0).gamma(2, size=400).round(1), phone=np.arange(400))
    options = {"n_estimators": 8, "n_jobs": 1, "verbose": -1}
    models = [lightgbm.LGBMClassifier(num_leaves=size, **options).fit(add_features(table), has_left) for size in (4, 8)]
    members = {f"fold{index}": (model, add_features) for index, model in enumerate(models)}
    report = ensemblectl.save(workspace.folder / "churn", members, data=table, batched=True, verify=False, explain=True)
    manifest = pin_plan(report.manifest, batch_size=256)

    def predict(rows):
        return np.mean([model.predict_proba(add_features(rows))[:, 1] for model in models], axis=0)

    return SimpleNamespace(**locals())


def test_saved_ensemble_is_explained_in_the_columns_of_the_client(saved):
    record = saved.table[3:4]
    with ensemblectl.Ensemble.load(saved.manifest) as ensemble:
        result = ensemble.explain(record)
        with pytest.raises(EnsembleError, match="expected one of 0, 1"):
            ensemble.explain(record, class_name="yes")

    explanation = {"prediction": result.predictions[0], "base_value": result.base_values[0]}
    for name in ("values", "standard_errors"):
        explanation[name] = dict(zip(result.columns, getattr(result, name)[0], strict=True))
    background = saved.table.iloc[choose_background_rows(len(saved.table))]
    assert_agrees(explanation, explain_with_libraries(saved.predict, record, background), "phone")
    assert any("100 records of `data`" in warning for warning in saved.report.warnings)


@pytest.mark.slow
def test_blend_agrees_with_shap(blend, tmp_path):
    assert_agrees_with_shap(blend.url, blend.table, tmp_path, unused=MARKUP)


@pytest.mark.slow
def test_saved_ensemble_agrees_with_shap(saved, tmp_path):
    with saved.workspace.serve(str(saved.manifest)) as base:
        assert_agrees_with_shap(f"{base}/v1/models/churn", saved.table, tmp_path, unused="phone")


TRAIN_STACK = """
import pandas
from autogluon.tabular import TabularPredictor

predictor = TabularPredictor("target", path="predictor", verbosity=0)
models = {"GBM": {"num_boost_round": 15}, "RF": {"n_estimators": 8, "min_samples_leaf": 5}}
stack = {"num_bag_folds": 2, "num_stack_levels": 1, "dynamic_stacking": False}
folds = {"fold_fitting_strategy": "sequential_local"}
predictor.fit(pandas.read_csv("train.csv"), hyperparameters=models, ag_args_ensemble=folds, num_cpus=1, **stack)
"""


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_autogluon_stack_agrees_with_shap(tmp_path):
    environment = provide_autogluon()
    workspace = Workspace(environment / "ensemblectl", tmp_path)
    table = make_table().rename(columns={MARKUP: "unused"})
    table.to_csv(tmp_path / "rows.csv", index=False)
    training = table.assign(target=trees.make_target(table, classes=3), unused=0.0)
    # AutoGluon drops a constant column. One with a single other value stays an input, and no tree splits on it.
    training.loc[0, "unused"] = 1.0
    training.to_csv(tmp_path / "train.csv", index=False)
    run(environment / "python", "-c", TRAIN_STACK, cwd=tmp_path)
    options = ["--name", "stack", "--allow-pickle", "--model", "LightGBM_BAG_L2", "--no-verify"]
    manifest = workspace.run("init", "predictor", *options, "--data", "rows.csv", "--explain").stdout
    assert "level: 2" in manifest
    (tmp_path / "ensemble.yaml").write_text(manifest)

    with workspace.serve("ensemble.yaml") as base:
        assert_agrees_with_shap(f"{base}/v1/models/stack", table, tmp_path, unused="unused", element=2)


@pytest.mark.slow
def test_example_hands_the_values_to_the_plots_of_shap(blend, tmp_path):
    run(
        provide_shap(),
        ROOT / "examples/blend/plot_explanations.py",
        blend.manifest,
        blend.workspace.folder / "few.csv",
        cwd=tmp_path,
    )

    assert {file.name for file in tmp_path.glob("*.png")} == {"waterfall.png", "bar.png"}
