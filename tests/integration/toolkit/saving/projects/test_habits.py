"""Workers do not change what a project means, and projects with ordinary habits can be saved."""

from __future__ import annotations

import json
import shutil

import pytest

from support.projects import Project, write_scaled_project
from support.saving import allow_rounding, post_record, predict_concurrently, serve, wait_for_engines
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(900)

RECORDS = [{"card": f"card-{row}", "x": row / 4} for row in range(6)]

COUNTING = """
    import collections, os, sqlite3
    payments = collections.Counter()
    connection = sqlite3.connect("rates.db")

    def predict(record):
        if record["card"] == "crash":
            os._exit(1)
        payments[record["card"]] += 1
        return {{"count": payments[record["card"]], "version": {version}}}
    """


def test_counter_is_not_split_and_survives_all_but_a_crash_after_which_the_same_version_serves(tmp_path):
    project = Project(tmp_path / "project")
    project.write({"infer.py": COUNTING.format(version=1), "rates.db": ""})
    project.write_records("records.jsonl", RECORDS)
    assert "one worker" in project.save(tmp_path / "saved", "--no-verify")

    with serve(tmp_path / "saved/ensemble.yaml") as (url, _):
        results = predict_concurrently(url, RECORDS[:1] * 40)
        project.write({"infer.py": COUNTING.format(version=22)})
        project.save(tmp_path / "saved", "--no-verify")
        results += predict_concurrently(url, RECORDS[:1] * 40)
        assert sorted(result["count"] for result in results) == list(range(1, 81))

        assert post_record(url, {"card": "crash", "x": 0.5}).status_code == 500
        wait_for(lambda: post_record(url, RECORDS[1]).ok, "the next worker")
        assert predict_concurrently(url, RECORDS[:1]) == [{"count": 1, "version": 1}]


def install_renamed_package(site, source):
    """Write what `pip install --editable` leaves for the package `features` with the folder `src`."""
    origin = {"url": source.as_uri(), "dir_info": {"editable": True}}
    files = {
        "features-1.5.dist-info/METADATA": "Name: features\nVersion: 1.5\n",
        "features-1.5.dist-info/top_level.txt": "features\n",
        "features-1.5.dist-info/RECORD": "sitecustomize.py,,\n",
        "features-1.5.dist-info/direct_url.json": json.dumps(origin),
        "sitecustomize.py": f"""
            import importlib.util, sys
            class Finder:
                def find_spec(self, name, path=None, target=None):
                    if name == "features":
                        return importlib.util.spec_from_file_location(name, "{source}/src/__init__.py")
            sys.meta_path.append(Finder())
            """,
    }
    Project(site).write(files)
    Project(source).write({"src/__init__.py": "", "src/scaling.py": "FACTOR = 3"})


RANDOM = """
    import os, random, time
    import numpy as np
    import model_store
    from features import scaling

    model = model_store.load("fraud")
    generators = [np.random.default_rng(), np.random.RandomState(), random.Random()]

    def predict(record):
        time.sleep(0.002)
        noisy = record["x"] + np.random.normal(scale=1e-3, size=(8, 1))
        score = scaling.FACTOR * float(model.predict(noisy).mean() + noisy.mean())
        return {"score": score, "draws": [generator.random() for generator in generators], "pid": os.getpid()}
    """
STORE = """
    import os, xgboost
    def load(name):
        model = xgboost.XGBRegressor()
        model.load_model(os.path.join(os.environ["MODEL_STORE"], name, "1", "model.ubj"))
        return model
    """


def test_random_project_with_a_model_store_and_a_renamed_package_draws_other_numbers_in_each_worker(
    tmp_path, monkeypatch
):
    site = tmp_path / "site-packages"
    install_renamed_package(site, tmp_path / "library")
    Project(site).write({"model_store.py": STORE})
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=":")
    project = Project(tmp_path / "project", {"MODEL_STORE": str(tmp_path / "store")})
    project.write({"infer.py": RANDOM})
    project.write_records("records.jsonl", RECORDS)
    (tmp_path / "store/fraud/1").mkdir(parents=True)
    model = "xgboost.XGBRegressor(n_estimators=2).fit([[0], [1]], [2, 2])"
    project.evaluate(f"import xgboost; {model}.save_model('{tmp_path}/store/fraud/1/model.ubj')")

    report = project.save(tmp_path / "saved", "--no-verify")
    assert "is random" in report
    assert "1 XGBoost" in report
    shutil.rmtree(tmp_path / "store")
    shutil.rmtree(tmp_path / "library")

    with serve(tmp_path / "saved/ensemble.yaml") as (url, _):
        results = predict_concurrently(url, [{"card": "new", "x": 1.0}] * 100)
    assert [result["score"] for result in results] == pytest.approx([9] * 100, abs=0.1)
    assert len({result["pid"] for result in results}) > 1
    assert len({draw for result in results for draw in result["draws"]}) == 300


TRACING = """
    import torch
    torch.manual_seed(0)
    network = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Sigmoid()).eval().requires_grad_(False)
    traces = []

    @torch.no_grad()
    def predict(record):
        x = torch.tensor([[record["x"]]], dtype=torch.float32)
        if not traces or record["card"] == "trace":
            traces[:] = [torch.jit.trace(lambda rows: network(rows), x + 1, check_trace=False)]
        return [traces[0](x).item(), network(x).item()]
    """


@pytest.mark.slow
def test_function_that_traces_its_model_gets_no_constant_into_the_trace(tmp_path):
    project = Project(tmp_path / "project")
    project.write({"infer.py": TRACING})
    project.write_records("records.jsonl", RECORDS)
    assert "its calls are planned" in project.save(tmp_path / "saved", "--no-verify")

    records = [{"card": "trace", "x": row / 8} for row in range(24)]
    with serve(tmp_path / "saved/ensemble.yaml") as (url, _):
        wait_for_engines(url)
        assert predict_concurrently(url, records) == allow_rounding(project.predict(records))


def test_member_none_observes_no_model_and_warns_of_nothing(tmp_path):
    project = write_scaled_project(tmp_path / "project", slope=2)
    report = project.save(tmp_path / "saved", "--member", "none", "--no-verify")
    assert "--member is none" in report
    assert "folds" not in report
    assert "maxLength" not in report
