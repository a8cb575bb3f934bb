"""The commands on folders from `ensemblectl.save`, with rows that it never saw."""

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
import requests
import yaml
from lightgbm import LGBMClassifier
from PIL import Image
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score
from sklearn.preprocessing import OneHotEncoder
from sklearn.tree import DecisionTreeClassifier
from typer.testing import CliRunner

import ensemblectl
from ensemble_runtime.errors import EnsembleError, ModelInvalidError
from ensemble_runtime.util.cpu_features import list_accelerated_precisions
from ensemblectl.cli.main import app
from ensemblectl.running.local.training.requirements import merge_versions
from ensemblectl.running.local.training.selection import list_trained_models
from ensemblectl.util.manifests.files import read_manifest
from support.browser import Browser, find_chromium
from support.fixed_profiles import add_fixed_profiles
from support.fixed_timings import add_fixed_timings
from support.saving import make_customers, read_spec, serve, softmax, write_photos

BAD_DATA = 65
TRAINING, TRAINING_LABELS = make_customers(400)
CUSTOMERS, HAS_LEFT = make_customers(500, seed=1)
REGIONS = OneHotEncoder(sparse_output=False).fit(TRAINING[["region"]])
needs_int8 = pytest.mark.skipif("INT8" not in list_accelerated_precisions(), reason="needs a CPU with VNNI")


def encode(frame):
    numbers = [frame.tenure / 30, frame.charges.fillna(800) / 800, frame.plan == "basic"]
    return np.column_stack([*numbers, REGIONS.transform(frame[["region"]])])


def select(frame):
    plans = pd.Categorical(frame.plan, ["premium", "basic", "plus"])
    return pd.DataFrame({"tenure": frame.tenure, "charges": frame.charges, "plan": plans})


def blend(outputs, frame):
    risk = (outputs["linear"][:, 1] + outputs["boosted"][:, 1]) / 2
    verdict = np.where(risk > 0.5, "leaves", "stays")
    return {"risk": risk, "verdict": verdict, "cost": 100 * risk, "flag": (risk > 0.5).astype(int)}


def read_flips(item):
    pixels = np.asarray(Image.open(item["photo"]).resize((24, 24)), np.float32).transpose(2, 0, 1) / 255
    return np.stack([pixels, pixels[..., ::-1]])


def average_flips(outputs, item):
    return np.mean([softmax(logits).mean(axis=0) for logits in outputs.values()], axis=0)


def make_net(seed):
    import torch
    from torch import nn

    torch.manual_seed(seed)
    layers = [nn.Conv2d(3, 32, 3), nn.ReLU(), nn.Conv2d(32, 32, 3), nn.ReLU(), nn.AdaptiveAvgPool2d(1)]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(32, 3))


def invoke(*arguments, code=0):
    """Run a command in this process. The result's `exception` has the error of a failure."""
    result = CliRunner().invoke(app, list(map(str, arguments)))
    if result.exception is not None and not isinstance(result.exception, SystemExit | EnsembleError):
        raise result.exception
    assert getattr(result.exception, "exit_code", result.exit_code) == code, (result.exception, result.output)
    return result


def read_report(*arguments):
    return json.loads(invoke(*arguments, "-o", "json").stdout)


def copy_folder(name, destination, **fields):
    """Return the manifest of a copy of a saved folder, with further fields in its spec."""
    manifest = shutil.copytree(name, destination / name) / "ensemble.yaml"
    document = yaml.safe_load(manifest.read_text())
    document["spec"] |= fields
    manifest.write_text(yaml.safe_dump(document))
    return manifest


def fix_profiles(name):
    """Return a manifest beside the saved one that needs no profiling."""
    manifest = Path(shutil.copy(f"{name}/ensemble.yaml", f"{name}/profiled.yaml"))
    add_fixed_profiles(manifest)
    return manifest


@pytest.fixture(scope="module", autouse=True)
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("saved-commands")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        words = np.where(HAS_LEFT, "leaves", "stays")
        answers = np.where(HAS_LEFT, "yes", "no")
        CUSTOMERS.assign(left=HAS_LEFT, word=words, answer=answers, loss=90.0 * HAS_LEFT).to_csv("new.csv", index=False)
        yield folder


@pytest.fixture(scope="module")
def results(folder):
    """Save the folder `blend`, and return the results of plain Python for the new customers."""
    linear = LogisticRegression().fit(encode(TRAINING), TRAINING_LABELS)
    boosted = LGBMClassifier(n_estimators=10, verbose=-1).fit(select(TRAINING), TRAINING_LABELS)
    members = {"linear": (linear, encode), "boosted": (boosted, select)}
    ensemblectl.save("blend", members, blend, data=TRAINING[:60], batched=True, verify=False)
    outputs = {name: model.predict_proba(function(CUSTOMERS)) for name, (model, function) in members.items()}
    return pd.DataFrame(blend(outputs, CUSTOMERS))


@pytest.fixture(scope="module")
def blended(results):
    return fix_profiles("blend")


@pytest.fixture(scope="module")
def photos(folder):
    """Save the folder `flips`, and return the results of plain Python for photos.csv."""
    import torch

    records = [{"photo": path} for path in write_photos(Path("photos"), [(30 + row, 40) for row in range(100)])]
    nets = {"first": make_net(0), "second": make_net(1)}
    members = {name: (net, read_flips) for name, net in nets.items()}
    ensemblectl.save("flips", members, average_flips, data=records[:4], verify=False)
    probabilities = []
    for record in records:
        rows = torch.from_numpy(read_flips(record))
        probabilities.append(average_flips({name: net(rows).detach().numpy() for name, net in nets.items()}, record))
    pd.DataFrame(records).assign(label=np.arange(100) % 3, age=np.arange(100.0)).to_csv("photos.csv", index=False)
    return np.array(probabilities)


def test_suggested_request_works_and_the_log_can_be_evaluated(results, tmp_path):
    log = {"uri": (tmp_path / "log").as_uri(), "sampleRatio": 1, "includeInputs": True}
    manifest = copy_folder("blend", tmp_path, serving={"predictionLog": log})
    add_fixed_profiles(manifest)
    records = json.loads(CUSTOMERS[:20].to_json(orient="records", date_format="iso"))
    with serve(manifest) as (url, (curl,)):
        assert json.loads(curl[4])["instances"][0]["region"] not in set(TRAINING.region)
        for row, record in enumerate(records):
            response = requests.post(curl[2], json={"instances": [record]}, timeout=60)
            (served,) = response.json()["predictions"]
            assert served["risk"] == pytest.approx(results.risk[row], rel=1e-5)
            assert served["verdict"] == results.verdict[row]
        error = invoke("predict", url, "--data", "new.csv", "--members", code=BAD_DATA).exception
        assert "not available" in str(error)

    labels = tmp_path / "labels.csv"
    logged = pd.concat(map(pd.read_parquet, sorted((tmp_path / "log").glob("*.parquet"))))
    pd.DataFrame({"id": logged["id"].tolist()[-20:], "label": HAS_LEFT[:20]}).to_csv(labels, index=False)
    report = read_report("evaluate", manifest, "--log", tmp_path / "log", "--labels", labels)
    assert report["ensemble"]["score"] == pytest.approx(np.mean(results.flag[:20] == HAS_LEFT[:20]))


def test_evaluate_scores_a_single_probability_as_binary(blended, results):
    result = invoke("evaluate", blended, "--data", "new.csv", "--labels", "answer", "-o", "json")
    report = json.loads(result.stdout)
    assert report["kind"] == "Binary"
    assert [member["name"] for member in report["members"]] == ["linear", "boosted"]
    linear = LogisticRegression().fit(encode(TRAINING), TRAINING_LABELS).predict_proba(encode(CUSTOMERS))[:, 1]
    assert report["members"][0]["metrics"]["auc"] == pytest.approx(roc_auc_score(HAS_LEFT, linear), abs=1e-4)
    assert report["ensemble"]["metrics"]["auc"] == pytest.approx(roc_auc_score(HAS_LEFT, results.risk), abs=1e-4)
    assert "scored as Binary" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("target", "labels"), [("verdict", "word"), ("flag", "left"), ("cost", "loss")])
def test_evaluate_scores_texts_classes_and_numbers(blended, results, target, labels, tmp_path):
    options = ["--labels", labels, "--target", target, "--html", tmp_path / "report.html", "--write"]
    report = read_report("evaluate", blended, "--data", "new.csv", *options)
    rmse = np.sqrt(np.mean((results.cost - 90 * HAS_LEFT) ** 2))
    expected = rmse if target == "cost" else np.mean(results.flag == HAS_LEFT)
    assert report["ensemble"]["score"] == pytest.approx(expected, rel=1e-4)
    assert report["members"] == []  # their probabilities do not fit these labels


def test_verify_compares_each_member_on_its_own_inputs(blended, results):
    results.to_csv("expected.csv", index=False)
    result = invoke("verify", blended, "--data", "new.csv", "--expected", "expected.csv", "--strict", "-o", "json")
    report = json.loads(result.stdout)
    assert [member["result"] for member in report["members"]] == ["match", "match"]
    assert "by position" not in result.stderr


def test_push_names_the_users_data_and_installs_the_packages_of_the_functions(results, tmp_path):
    manifest = copy_folder("blend", tmp_path)
    document = yaml.safe_load(manifest.read_text())
    functions = document["spec"]["transforms"][0]["files"]["functions"]
    functions["trainedWith"] = ["cloudpickle==3.1.0", "inflection==0.5.1", "python==3.13"]
    manifest.write_text(yaml.safe_dump(document))

    error = str(invoke("push", manifest, "s3://unused", "--dry-run", code=ModelInvalidError.exit_code).exception)
    assert all(text in error for text in ("python 3.13", "inflection==0.5.1", "--build-image"))
    listing = invoke("push", manifest, "s3://unused", "--dry-run", "--image", "example.com/own").stdout
    assert "ensemble.samples.npz  (samples: contains your data)" in listing
    assert "functions.zip\n" in listing

    invoke("push", manifest, "s3://unused", "--build-context", tmp_path / "context")
    assert "python:3.13" in (tmp_path / "context/Dockerfile").read_text()
    assert "inflection==0.5.1" in (tmp_path / "context/trained.txt").read_text()

    spec = read_manifest(manifest).ensemble.spec
    assert spec.custom_code_fields == ("spec.transforms[0]",)
    versions = merge_versions(list_trained_models(spec))
    assert (versions.required["python"], versions.preferred["inflection"]) == ("3.13", "0.5.1")


def test_push_warns_if_the_image_has_another_major_version(results, tmp_path):
    manifest = copy_folder("blend", tmp_path)
    document = yaml.safe_load(manifest.read_text())
    document["spec"]["transforms"][0]["files"]["functions"]["trainedWith"] = ["pandas==1.5.3"]
    for member in document["spec"]["members"]:
        member["model"].pop("trainedWith", None)
        member["model"]["requireVersions"] = False
    manifest.write_text(yaml.safe_dump(document))
    assert "instead of 1.5.3" in invoke("push", manifest, "s3://unused", "--dry-run").stderr


@pytest.mark.slow
def test_score_plan_and_profile(results, tmp_path):
    invoke("score", "blend/ensemble.yaml", "--data", "new.csv", "--out", tmp_path / "scores")
    scores = pd.concat(map(pd.read_parquet, sorted((tmp_path / "scores").glob("*.parquet"))))
    np.testing.assert_allclose(scores.risk, results.risk, rtol=1e-5)
    assert scores.verdict.tolist() == results.verdict.tolist()
    invoke("profile", "blend/ensemble.yaml", "--data", "new.csv")
    assert "Functions" in invoke("plan", "blend/ensemble.yaml").stdout


@pytest.mark.slow
@pytest.mark.browser
def test_web_ui_and_bench_take_the_users_data(blended, tmp_path):
    """The examples are synthetic, and this encoder rejects a category that it does not know."""
    with serve(blended) as (url, _), Browser(find_chromium(), tmp_path) as browser:
        browser.open(f"{url}/")
        browser.shows("✓ ready")
        browser.choose("#file", Path("new.csv").resolve())
        browser.shows("Loaded the first row")
        browser.run("document.querySelector('button.main').click()")
        assert "verdict" in browser.shows("Response time", where="#answer")

        # These come last, because the page reports failed and canceled requests for a minute.
        assert "--data" in invoke("bench", url, "--seconds", 0.5, code=76).output
        invoke("bench", url, "--seconds", 0.5, "--data", "new.csv")


@pytest.mark.slow
def test_built_in_rule_keeps_members_weights_and_cascades(folder):
    features = encode(TRAINING)
    linear = LogisticRegression().fit(features, TRAINING_LABELS)
    noise = DecisionTreeClassifier(random_state=0).fit(features, TRAINING_LABELS[::-1])
    members = {"linear": (linear, encode), "noise": (noise, encode)}
    manifest = ensemblectl.save(
        "mean", members, weights=[1, 3], data=TRAINING[:60], batched=True, verify=False
    ).manifest
    options = ["--data", "new.csv", "--labels", "left"]

    invoke("evaluate", manifest, *options[:2], "--agreement", 0.9, "--write")
    assert "cascade" in read_spec(manifest)["combination"]
    with serve(manifest) as (url, _):
        outputs = read_report("predict", url, "--data", "new.csv", "--members", "--disagreement")["outputs"]
    np.testing.assert_allclose(outputs["prediction@linear"], linear.predict_proba(encode(CUSTOMERS)), atol=1e-5)

    report = read_report("evaluate", manifest, *options, "--write")
    assert report["members"][0]["score"] == pytest.approx(linear.score(encode(CUSTOMERS), HAS_LEFT))
    first, second = (member.get("weight", 1) for member in read_spec(manifest)["members"])
    assert first > second
    assert "do not apply" in invoke("verify", manifest, *options).stderr


@pytest.mark.slow
def test_photos_are_served_evaluated_and_benchmarked(photos):
    manifest = fix_profiles("flips")
    with serve(manifest) as (url, (curl,)):
        response = requests.post(curl[2], data=Path("photos/7.jpg").read_bytes(), timeout=60)
        invoke("bench", url, "--data", "photos", "--seconds", 0.5)
    np.testing.assert_allclose(response.json()["outputs"][0]["data"], photos[7], atol=1e-5)
    report = read_report("evaluate", manifest, "--data", "photos.csv", "--labels", "label")
    assert report["ensemble"]["score"] == pytest.approx(np.mean(photos.argmax(axis=1) == np.arange(100) % 3))
    assert len(report["members"]) == 2


@pytest.mark.slow
def test_samples_of_a_network_beside_a_python_member_let_a_replica_start(photos):
    members = {"net": (make_net(0), read_flips), "age": (np.sqrt, lambda item: np.full((2, 1), item["age"]))}
    records = [{"photo": Path(f"photos/{row}.jpg"), "age": 30.0 + row} for row in range(4)]

    def add(outputs, item):
        return outputs["net"].mean() + outputs["age"].mean()

    manifest = ensemblectl.save("mixed", members, add, data=records, verify=False).manifest
    report = read_report("verify", manifest, "--data", "photos.csv", "--strict", "--write")
    assert [member["result"] for member in report["members"]] == ["match", "unverified"]
    with serve(manifest) as (url, _):
        invoke("predict", url, "--data", "photos.csv")


def optimize(manifest, *options):
    arguments = ["optimize", manifest, "--data", "photos.csv", "--agreement", "0.9", "--write", "-o", "json", *options]
    command = [sys.executable, "-m", "ensemblectl", *arguments]
    finished = subprocess.run(command, capture_output=True, text=True, env=add_fixed_timings(os.environ))
    assert finished.returncode == 0, finished.stderr
    return json.loads(finished.stdout)


@pytest.mark.slow
@needs_int8
def test_optimize_judges_the_whole_result_and_keeps_every_member(photos, tmp_path):
    manifest = copy_folder("flips", tmp_path)
    report = optimize(manifest, "--search", "all", "--labels", "label")
    assert report["measures"] == {"prediction": "class"}
    assert report["rows"]["given"] == len(photos)
    tested = np.random.default_rng(0).permutation(100)[64:]
    assert report["metric"]["fp32"] == pytest.approx(np.mean(photos.argmax(axis=1)[tested] == tested % 3))
    assert [member["precision"] for member in read_spec(manifest)["members"]] == ["INT8", "INT8"]
    with serve(manifest):
        pass


@pytest.mark.slow
@needs_int8
def test_optimize_with_a_built_in_rule(photos):
    def read_photo(item):
        return read_flips(item)[:1]

    members = {"first": (make_net(0), read_photo), "second": (make_net(1), read_photo)}
    records = [{"photo": Path(f"photos/{row}.jpg")} for row in range(4)]
    manifest = ensemblectl.save("vote", members, rule="SoftVote", data=records, verify=False).manifest
    optimize(manifest)
    assert [member["precision"] for member in read_spec(manifest)["members"]] == ["INT8", "INT8"]
    invoke("verify", manifest, "--strict")


@pytest.mark.slow
def test_optimize_compares_texts_and_numbers_of_batched_functions(results):
    options = ["--data", "new.csv", "--labels", "word", "--target", "verdict", "--agreement", 0.9]
    report = read_report("optimize", "blend/ensemble.yaml", *options)
    assert report["measures"]["verdict"] == "class"
    assert [member["variant"] for member in report["members"]] == ["FP32", "FP32"]
