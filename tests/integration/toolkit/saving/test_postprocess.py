"""A built-in rule followed by the user's function, from `save` to the commands that tune the rule."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml
from sklearn.linear_model import LinearRegression, LogisticRegression, Ridge
from typer.testing import CliRunner

import ensemblectl
from ensemble_runtime.errors import EnsembleError
from ensemblectl.cli.main import app
from ensemblectl.util.manifests.files import read_manifest
from support.fixed_profiles import add_fixed_profiles, pin_plan
from support.fixed_timings import add_fixed_timings
from support.saving import read_spec, serve, softmax

HOUSES = pd.DataFrame(np.random.default_rng(0).uniform(1, 3, (3300, 2)).round(3), columns=["area", "age"])
LOG_RATES = HOUSES.area - HOUSES.age
PRICES = np.exp(LOG_RATES) * HOUSES.area
REGRESSORS = {
    "exact": LinearRegression().fit(HOUSES, LOG_RATES),
    "ridge": Ridge(3).fit(HOUSES, LOG_RATES),
    "high": LinearRegression().fit(HOUSES, LOG_RATES + 1),
}
LOGS = {name: model.predict(HOUSES) for name, model in REGRESSORS.items()}
CLASSIFIERS = {
    "sharp": LogisticRegression().fit(HOUSES.to_numpy(), LOG_RATES > 0),
    "shifted": LogisticRegression().fit(HOUSES.to_numpy(), LOG_RATES > 0.6),
}
RECORDS = HOUSES[:500].to_dict("records")
WORDS = np.where(LOG_RATES[:500] > 0, "buy", "pass")


def to_price(mean, frame):
    return {"price": np.exp(mean) * frame.area}


def make_windows(record):
    shifts = [0.0, 0.1, -0.1] if record["area"] > 2 else [0.0, 0.05]
    return np.array([[record["area"] + shift, record["age"]] for shift in shifts])


def decide(probabilities, record):
    return {"advice": "buy" if probabilities[:, 1].mean() > 0.5 else "pass", "windows": len(probabilities)}


def advise(*names):
    """Return the advice of plain Python for each record, with these members."""
    advice = []
    for record in RECORDS:
        outputs = [CLASSIFIERS[name].predict_proba(make_windows(record)) for name in names]
        advice.append(decide(np.mean(outputs, axis=0), record)["advice"])
    return np.array(advice)


def measure_rmse(logs):
    return np.sqrt(np.mean((np.exp(logs) * HOUSES.area - PRICES) ** 2))


def read_report(*arguments):
    result = CliRunner().invoke(app, [*map(str, arguments), "-o", "json"], catch_exceptions=False)
    return json.loads(result.stdout)


def optimize(manifest, *options):
    command = [sys.executable, "-m", "ensemblectl", "optimize", manifest, "--agreement", "0.9", "-o", "json", *options]
    finished = subprocess.run(command, capture_output=True, text=True, env=add_fixed_timings(os.environ))
    assert finished.returncode == 0, finished.stderr
    return json.loads(finished.stdout)


def assert_checked_every_step(manifest):
    log = manifest.with_name("profiled.log").read_text()
    assert read_manifest(manifest).ensemble.spec.verification is not None
    assert "unverified" not in log.lower(), log


def add_profiles(manifest):
    profiled = Path(shutil.copy(manifest, manifest.with_name("profiled.yaml")))
    add_fixed_profiles(profiled)
    return profiled


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path.parent / "postprocess-cache"))
    HOUSES.assign(price=PRICES).to_csv("prices.csv", index=False)
    HOUSES[:500].assign(word=WORDS).to_csv("words.csv", index=False)


def save_prices(members=REGRESSORS, postprocess=to_price, **options):
    options = {"data": HOUSES[:40], "batched": True, "verify": False} | options
    return ensemblectl.save("price", members, postprocess=postprocess, **options).manifest


def save_advice(*, verify=False):
    members = {name: (model, make_windows) for name, model in CLASSIFIERS.items()}
    return ensemblectl.save("advice", members, postprocess=decide, data=RECORDS[:12], verify=verify).manifest


def test_batched_function_gets_the_weighted_mean_and_each_requested_member():
    with serve(add_profiles(save_prices(weights=[1, 2, 5]))) as (url, _):
        outputs = read_report("predict", url, "--data", "prices.csv", "--members", "--disagreement")["outputs"]
    mean = np.average(list(LOGS.values()), axis=0, weights=[1, 2, 5])
    np.testing.assert_allclose(outputs["price"], np.exp(mean) * HOUSES.area, rtol=1e-5)
    np.testing.assert_allclose(outputs["price@high"], np.e * PRICES, rtol=1e-5)
    variance = np.average((np.array(list(LOGS.values())) - mean) ** 2, axis=0, weights=[1, 2, 5])
    np.testing.assert_allclose(outputs["disagreement.variance"], variance, rtol=1e-3)


@pytest.mark.slow
def test_function_gets_all_rows_of_a_record():
    with serve(add_profiles(save_advice(verify=True))) as (url, _):
        outputs = read_report("predict", url, "--data", "words.csv", "--members", "--disagreement")["outputs"]
    assert outputs["advice"] == advise(*CLASSIFIERS).tolist()
    assert outputs["advice@shifted"] == advise("shifted").tolist()
    assert outputs["windows"] == [len(make_windows(record)) for record in RECORDS]
    for record, served in zip(RECORDS, outputs["disagreement.variance"], strict=True):
        rows = [model.predict_proba(make_windows(record)) for model in CLASSIFIERS.values()]
        assert served == pytest.approx(np.var(rows, axis=0).mean(), abs=1e-4)


@pytest.mark.slow
def test_soft_vote_of_networks_keeps_a_quorum_and_a_shadow():
    import torch

    torch.manual_seed(0)
    nets = {name: torch.nn.Linear(2, 3).requires_grad_(False) for name in ("a", "b", "c")}
    members = {name: (net, make_windows) for name, net in nets.items()}
    manifest = ensemblectl.save(
        "vote", members, rule="SoftVote", postprocess=lambda rows, record: rows.max(axis=0), data=RECORDS[:12]
    ).manifest
    document = yaml.safe_load(manifest.read_text())
    document["spec"]["members"][2]["shadow"] = True
    document["spec"]["serving"] = {"quorum": {"minMembers": 1, "deadlineMs": 60_000}, "timeoutMs": 120_000}
    manifest.write_text(yaml.safe_dump(document))
    with serve(add_profiles(manifest)) as (url, _):
        results = read_report("predict", url, "--data", "words.csv")["outputs"]["prediction"]
    assert "unverified" in manifest.with_name("profiled.log").read_text()  # unlike after `--write`
    for record, served in zip(RECORDS, results, strict=True):
        windows = torch.tensor(make_windows(record), dtype=torch.float32)
        mean = np.mean([softmax(nets[name](windows).numpy()) for name in ("a", "b")], axis=0)
        np.testing.assert_allclose(served, mean.max(axis=0), atol=1e-4)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"combine": to_price}, "only one of the two"),
        ({"postprocess": "exp"}, "postprocess: got a str"),
        ({"postprocess": lambda mean, frame: frame.rooms}, "function 'postprocess' fails"),
        ({"postprocess": lambda mean, frame: mean - mean.mean()}, "function 'postprocess'"),
    ],
)
def test_invalid_function_is_rejected(options, reason):
    with pytest.raises(EnsembleError, match=reason):
        save_prices(**options)


def test_members_with_different_rows_are_rejected():
    model = CLASSIFIERS["sharp"]
    members = {"all": (model, make_windows), "first": (model, lambda record: make_windows(record)[:1])}
    with pytest.raises(EnsembleError, match="same rows"):
        ensemblectl.save("advice", members, postprocess=decide, data=RECORDS[:4], verify=False)


@pytest.mark.slow
def test_evaluate_scores_subsets_through_the_function_and_keeps_the_stored_check():
    manifest = save_prices()
    report = read_report("evaluate", manifest, "--data", "prices.csv", "--labels", "price", "--write")
    _, ridge, high = report["members"]
    assert high["score"] == pytest.approx(measure_rmse(LOGS["high"]), rel=1e-4)
    assert ridge["without"]["score"] == pytest.approx(measure_rmse((LOGS["exact"] + LOGS["high"]) / 2), rel=1e-4)
    with serve(add_profiles(manifest)) as (url, _):
        prices = read_report("predict", url, "--data", "prices.csv")["outputs"]["price"]
    np.testing.assert_allclose(prices, PRICES, rtol=1e-4)
    assert_checked_every_step(manifest)


@pytest.mark.slow
def test_evaluate_scores_the_texts_of_several_rows():
    report = read_report("evaluate", add_profiles(save_advice()), "--data", "words.csv", "--labels", "word")
    sharp, shifted = report["members"]
    assert shifted["score"] == sharp["without"]["score"] == pytest.approx(np.mean(advise("shifted") == WORDS))
    assert report["weights"]["members"]["sharp"] > report["weights"]["members"]["shifted"]


@pytest.mark.slow
def test_optimize_drops_a_member_only_if_the_final_result_agrees():
    members = {"exact": REGRESSORS["exact"], "ridge": (REGRESSORS["ridge"], lambda frame: frame.clip(0, 9))}
    options = ["--data", "prices.csv", "--search", "members", "--write"]
    residuals = save_prices(members, lambda mean, frame: mean - frame.area + frame.age)
    assert optimize(residuals, *options)["chosen"] is None

    manifest = save_prices(members)
    optimize(manifest, *options)
    assert len(read_spec(manifest)["members"]) == 1
    with serve(add_profiles(manifest)):
        assert_checked_every_step(manifest)


@pytest.mark.slow
def test_optimize_fits_a_cascade_on_the_rows_of_records():
    manifest = save_advice()
    report = optimize(manifest, "--data", "words.csv", "--search", "cascade", "--write")
    assert report["measures"] == {"advice": "class", "windows": "class"}
    assert "cascade" in read_spec(manifest)["combination"]
    with serve(add_profiles(manifest)) as (url, _):
        advice = read_report("predict", url, "--data", "words.csv")["outputs"]["advice"]
    assert np.mean(advice == advise(*CLASSIFIERS)) >= 0.9
    assert_checked_every_step(manifest)


@pytest.mark.slow
def test_optimize_compares_json_and_varying_shapes_within_the_tolerance():
    def describe(mean, record):
        return {"best": {"label": "large" if record["area"] > 2 else "small", "score": float(mean.max())}, "all": mean}

    rows = HOUSES.to_numpy()
    members = {f"ridge{alpha}": (Ridge(alpha).fit(rows, LOG_RATES), make_windows) for alpha in (1, 3)}
    manifest = save_prices(members, describe, data=RECORDS[:12], batched=False)
    options = ["--data", "words.csv", "--search", "members"]
    report = optimize(manifest, *options)
    assert report["measures"] == {"best": "json", "all": "value"}
    assert report["chosen"] is not None
    assert optimize(manifest, *options, "--tolerance", "0.0001")["chosen"] is None


@pytest.mark.slow
def test_evaluate_fits_a_cascade_for_the_weights_that_it_writes():
    manifest = add_profiles(save_advice())
    read_report("evaluate", manifest, "--data", "words.csv", "--labels", "word", "--agreement", "0.9", "--write")
    combination = read_manifest(manifest).ensemble.spec.combination
    assert combination.rule == "WeightedMean"
    assert combination.cascade.stages == (("sharp",), ("shifted",))
    with serve(manifest) as (url, _):
        advice = read_report("predict", url, "--data", "words.csv")["outputs"]["advice"]
    assert np.mean(advice == WORDS) >= 0.98
    assert_checked_every_step(manifest)


@pytest.mark.slow
def test_evaluate_tests_a_cascade_on_all_results_or_on_the_target():
    def rate(probabilities, frame):
        return {"label": probabilities.argmax(axis=1), "score": probabilities.max(axis=1)}

    members = {name: LogisticRegression(C=c).fit(HOUSES, LOG_RATES > 0) for name, c in (("a", 0.01), ("b", 1))}
    command = ["evaluate", pin_plan(save_prices(members, rate)), "--data", "words.csv", "--agreement", "0.9"]
    report = read_report(*command)
    assert "wanted" not in report
    assert "--target" in report["cascadeSkipped"]
    assert read_report(*command, "--target", "label")["wanted"]["membersPerRow"] < 1.5
