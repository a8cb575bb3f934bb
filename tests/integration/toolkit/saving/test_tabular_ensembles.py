"""Tabular ensembles with the user's own code around them. Each is saved once, and serves rows that `save` never saw."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
from catboost import CatBoostClassifier
from lightgbm import LGBMClassifier, LGBMRegressor, early_stopping
from sklearn.compose import make_column_transformer
from sklearn.ensemble import RandomForestClassifier
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder
from xgboost import DMatrix, XGBClassifier, train

import ensemblectl
from ensemblectl import Ensemble
from ensemblectl.saving.reading.sample import read_sample
from support.saving import assert_same_results, assert_serves, make_customers, read_spec

PLANS = pd.CategoricalDtype(["basic", "plus", "premium"])


def list_rows(results):
    """Turn the named columns of a batched function into the result of each record."""
    return [dict(zip(results, row, strict=True)) for row in zip(*results.values(), strict=True)]


def test_blend_with_feature_engineering_and_a_stacker(tmp_path):
    customers, churned = make_customers(600)
    mean_charges = customers.groupby("region").charges.mean()

    def engineer(frame):
        frame["per_month"] = frame.charges / (frame.tenure + 1)
        frame["above_region"] = frame.charges - frame.region.map(mean_charges)
        frame["month"] = frame.joined.dt.month
        frame["plan"] = frame.plan.astype(PLANS)
        return frame.drop(columns=["joined", "region"])

    def spell(frame):
        return engineer(frame.copy()).assign(plan=frame.plan.fillna("missing"), region=frame.region.astype(str))

    features = engineer(customers.copy())
    held_out = [(features[400:], churned[400:])]
    lightgbm = LGBMClassifier(n_estimators=200, learning_rate=0.3, verbose=-1)
    stopping = [early_stopping(3, verbose=False)]
    lightgbm.fit(features[:400], churned[:400], eval_X=features[400:], eval_y=churned[400:], callbacks=stopping)
    xgboost = XGBClassifier(n_estimators=200, early_stopping_rounds=3, enable_categorical=True)
    xgboost.fit(features[:400], churned[:400], eval_set=held_out, verbose=False)
    catboost = CatBoostClassifier(iterations=20, cat_features=["plan", "region"], verbose=0, allow_writing_files=False)
    catboost.fit(spell(customers), churned)
    encoder = make_column_transformer(
        (OneHotEncoder(handle_unknown="ignore"), ["plan", "region"]), (SimpleImputer(), ["tenure", "per_month"])
    )
    forest = make_pipeline(encoder, RandomForestClassifier(10, random_state=0)).fit(spell(customers), churned)
    members = {
        "lightgbm": (lightgbm, engineer),
        "xgboost": (xgboost, engineer),
        "catboost": (catboost, spell),
        "forest": (forest, spell),
    }

    def predict_members(frame):
        return {name: model.predict_proba(function(frame.copy())) for name, (model, function) in members.items()}

    def to_features(outputs, frame):
        return np.column_stack([*(probabilities[:, 1] for probabilities in outputs.values()), frame.is_paperless == 1])

    stacker = LogisticRegression().fit(to_features(predict_members(customers), customers), churned)

    def stack(outputs, frame):
        risk = stacker.predict_proba(to_features(outputs, frame))[:, 1]
        return {"risk": risk, "action": np.where(risk > 0.6, "call the customer", "wait")}

    sample = customers.dropna().head(40)
    report = ensemblectl.save(tmp_path / "churn", members, stack, data=sample, batched=True)
    assert list(report.formats.values()) == ["LightGBM", "XGBoost", "CatBoost", "SKLearn"]
    assert report.largest_difference < 1e-5

    unseen, _ = make_customers(300, seed=1)
    unseen.loc[:3, "plan"] = "a plan that is newer than the models"
    unseen.loc[4:6, "region"] = "Île-de-France"
    unseen["tenure"] = [np.nan, -5, 100_000, *unseen.tenure[3:]]
    unseen.loc[10, "joined"] = pd.NaT
    with Ensemble.load(report.manifest) as ensemble, pytest.warns(UserWarning, match="unknown categories"):
        served = ensemble.predict(unseen)
    assert_same_results(served, list_rows(stack(predict_members(unseen), unseen)))


def test_xgboost_with_offsets(tmp_path):
    customers, _ = make_customers(400)
    customers["exposure"] = np.random.default_rng(0).uniform(0.1, 2, len(customers))
    claims = np.random.default_rng(0).poisson(customers.exposure * (1 + customers.tenure / 30))
    columns = ["tenure", "charges"]
    matrix = DMatrix(customers[columns], claims, base_margin=np.log(customers.exposure))
    boosters = [train({"objective": "count:poisson", "subsample": 0.7, "seed": seed}, matrix, 10) for seed in (0, 1)]

    def predict_claims(frame, booster=boosters[0]):
        return booster.predict(DMatrix(frame[columns], base_margin=np.log(frame.exposure)))

    # Without an offset, XGBoost adds an intercept that the training did not use.
    first = customers[:1]
    intercept = boosters[1].predict(DMatrix(first[columns])) / predict_claims(first.assign(exposure=1.0), boosters[1])

    def blend(outputs, frame):
        return (outputs["callable"] + outputs["booster"] / intercept * frame.exposure.to_numpy()) / 2

    members = {"callable": predict_claims, "booster": boosters[1]}
    sample = customers[[*columns, "exposure"]].dropna().head(20)
    report = ensemblectl.save(tmp_path / "claims", members, blend, data=sample, batched=True, verify=False)
    assert report.formats == {"callable": "Python", "booster": "XGBoost"}
    assert any("callable" in warning and "not accelerated" in warning for warning in report.warnings)

    unseen = make_customers(200, seed=1)[0][columns].assign(exposure=np.geomspace(0.001, 50, 200))
    with Ensemble.load(report.manifest) as ensemble:
        served = ensemble.predict(unseen)
    assert_same_results(served, np.mean([predict_claims(unseen, booster) for booster in boosters], axis=0))


@pytest.mark.slow
def test_three_quantile_models_become_an_interval(tmp_path):
    customers, _ = make_customers(400)
    features = customers[["tenure", "is_paperless"]].assign(plan=customers.plan.astype(PLANS))
    target = np.log1p(customers.charges.fillna(0))
    members = {}
    for name, level in (("low", 0.1), ("median", 0.5), ("high", 0.9)):
        model = LGBMRegressor(objective="quantile", alpha=level, n_estimators=20, verbose=-1)
        members[name] = model.fit(features, target)

    def to_interval(outputs, item):
        low, median, high = np.expm1(sorted(values[0] for values in outputs.values()))
        return {"median": median, "interval": [low, high]}

    report = ensemblectl.save(tmp_path / "charges", members, to_interval, data=features.dropna().head(5), verify=False)
    assert set(report.formats.values()) == {"LightGBM"}

    unseen = make_customers(60, seed=1)[0][list(features)].astype({"plan": PLANS})
    unseen.loc[:3, "tenure"] = np.nan
    outputs = {name: model.predict(unseen) for name, model in members.items()}
    with Ensemble.load(report.manifest) as ensemble:
        served = ensemble.predict(unseen)
    expected = [to_interval({name: outputs[name][row:] for name in members}, None) for row in range(len(unseen))]
    assert_same_results(served, expected)


def test_built_in_rule_with_weights_keeps_the_classes_and_the_members_outputs(tmp_path):
    customers, churned = make_customers(300)
    labels = np.where(churned, "leaves", "stays")

    def fill(frame):
        return frame[["tenure", "charges"]].fillna(-1)

    linear = LogisticRegression().fit(fill(customers), labels)
    trees = LGBMClassifier(n_estimators=10, verbose=-1).fit(customers[["charges", "tenure"]], labels)
    members = {"linear": (linear, fill), "trees": trees}
    sample = customers[["tenure", "charges"]].head(20)
    weights = {"trees": 3, "linear": 1}
    report = ensemblectl.save(tmp_path / "mean", members, data=sample, weights=weights, batched=True, verify=False)
    spec = read_spec(report.manifest)
    assert spec["combination"]["rule"] == "WeightedMean"
    assert spec["outputs"][0]["classes"] == ["leaves", "stays"]

    unseen = make_customers(100, seed=1)[0][["charges", "tenure"]]
    with Ensemble.load(report.manifest) as ensemble:
        served = ensemble.predict(unseen, members=True)
    assert_same_results(served, (linear.predict_proba(fill(unseen)) + 3 * trees.predict_proba(unseen)) / 4)
    np.testing.assert_allclose(served["prediction@trees"], trees.predict_proba(unseen), atol=1e-6)


def test_records_of_the_sample_do_not_rule_out_fractions_or_infinity(tmp_path):
    random = np.random.default_rng(0)
    table = pd.DataFrame({"price": random.uniform(0, 4, 300), "ratio": random.choice([0.5, 2, np.inf], 300)})
    model = LGBMRegressor(n_estimators=10, verbose=-1).fit(table, table.price + np.isinf(table.ratio))

    def select(record):
        return np.array([[record["price"], record["ratio"]]])

    sample = [{"price": price, "ratio": 0.5} for price in (1, 2, 3)]
    report = ensemblectl.save(tmp_path / "prices", {"trees": (model.booster_, select)}, data=sample)

    assert report.formats == {"trees": "LightGBM"}
    later = [{"price": 1.9, "ratio": np.inf}, {"price": 3, "ratio": 2.0}]
    assert_serves(report.manifest, later, lambda record: model.booster_.predict(select(record))[0])


def test_sample_includes_the_longest_tensor_of_a_large_table():
    records = [{"x": np.zeros(5000 if row == 7 else 10)} for row in range(100)]
    sample, _ = read_sample(records, max_records=4)
    assert max(len(record["x"]) for record in sample.records) == 5000
