"""A function has a process of its own. It gets the record as sent, and its client gets the result as returned."""

import asyncio
import multiprocessing
import os
import signal
import threading
import time

import numpy as np
import pandas as pd
import pytest
import requests
from pydantic import BaseModel, Field
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder

import ensemblectl
from ensemble_operator.manifests.planning_problem import build_problem
from ensemble_runtime.config import Listen
from ensemblectl.running.local.planning import find_best_plans, prepare_planning
from ensemblectl.running.local.profile_store import get_default_root
from ensemblectl.running.local.serving import local_runtime_config
from support.saving import (
    allow_rounding,
    make_customers,
    post_record,
    predict_concurrently,
    serve,
    sum_metric,
    wait_for_engines,
)
from support.testbed.processes import wait_for

RESTARTS = "ensemble_transform_restarts_total"


class Applicant(BaseModel):
    age: float = Field(ge=18)


def save(folder, members, predict, data, **options):
    return ensemblectl.save(folder / "saved", members, predict=predict, data=data, verify=False, **options).manifest


def fit_regression():
    return LinearRegression().fit([[0.0, 1.0], [1.0, 0.0], [2.0, 2.0]], [1.0, 2.0, 7.0])


def make_service():
    model = fit_regression()

    def use_process(task):
        match task:
            case "signal":
                earlier = signal.signal(signal.SIGALRM, signal.SIG_IGN)
                signal.signal(signal.SIGALRM, earlier)
            case "event loop":
                asyncio.run(asyncio.sleep(0))
            case "pool":
                with multiprocessing.get_context("fork").Pool(2) as pool:
                    assert pool.map(abs, [-1, -2]) == [1, 2]
            case "crash":
                os._exit(3)
            case "hang":
                time.sleep(600)

    def score(x, task="none", count=1, age=30.0):
        Applicant(age=age)
        use_process(task)
        return model.predict(np.full((count, 2), x)).tolist()

    return model, lambda record: score(**record)


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    model, predict = make_service()
    data = [{"x": x, "task": "none", "count": 1, "age": 40.0} for x in (0.5, 1.5, 2.5)]
    settings = {"spec": {"serving": {"timeoutMs": 8000}}}
    with serve(save(tmp_path_factory.mktemp("service"), {"m": model}, predict, data, manifest=settings)) as (url, _):
        yield predict, url


@pytest.mark.parametrize("task", ["signal", "event loop", "pool"])
def test_function_may_use_its_process(service, task):
    predict, url = service
    records = [{"x": float(x), "task": task} for x in range(24)]
    assert predict_concurrently(url, records) == allow_rounding([predict({"x": record["x"]}) for record in records])


@pytest.mark.parametrize("count", [1, 2, 5000])
def test_list_of_any_length_arrives_as_returned(service, count):
    predict, url = service
    record = {"x": 1.0, "count": count}
    assert predict_concurrently(url, [record]) == allow_rounding([predict(record)])

    response = requests.post(f"{url}/invocations", json={"instances": [record]}, timeout=60)
    assert response.json()["predictions"] == allow_rounding([predict(record)])


def test_validation_error_names_its_field(service):
    response = post_record(service[1], {"x": 1.0, "age": 4})
    assert response.status_code == 400
    assert "age" in response.text and "greater than or equal to 18" in response.text


@pytest.mark.parametrize(("task", "status"), [("crash", 500), pytest.param("hang", 504, marks=pytest.mark.slow)])
def test_worker_is_replaced_after_a_crash_or_a_timeout(service, task, status):
    predict, url = service
    wait_for_engines(url)  # the workers of the provisional start end with it, which is no restart
    restarts = sum_metric(url, RESTARTS)
    assert post_record(url, {"x": 1.0, "task": task}).status_code == status

    records = [{"x": float(x)} for x in range(24)]
    assert predict_concurrently(url, records) == allow_rounding(list(map(predict, records)))
    wait_for(lambda: sum_metric(url, RESTARTS) > restarts, "the replacement")


def test_record_may_be_a_bare_list(tmp_path):
    model = fit_regression()

    def predict(record):
        assert isinstance(record, list)
        return float(model.predict(np.array([record[:2]]))[0]) + len(record)

    records = [[1.0, 2.0], [0.5, 3, 4.0], [7, 8]]
    with serve(save(tmp_path, {"m": model}, predict, [[0.5, 1.5], [2.5, 1.0]])) as (url, _):
        assert predict_concurrently(url, records) == allow_rounding(list(map(predict, records)))


def test_null_category_reaches_a_pipeline_as_sent(tmp_path):
    customers, has_left = make_customers(300)
    customers = customers[["tenure", "plan"]].fillna("basic")
    categories = make_pipeline(SimpleImputer(strategy="most_frequent"), OneHotEncoder(handle_unknown="ignore"))
    columns = make_column_transformer((SimpleImputer(), ["tenure"]), (categories, ["plan"]))
    model = make_pipeline(columns, LogisticRegression()).fit(customers, has_left)

    def predict(record):
        return float(model.predict_proba(pd.DataFrame([record]))[0, 1])

    records = [{"tenure": tenure, "plan": plan} for tenure in range(12) for plan in (None, "plus")]
    with serve(save(tmp_path, {"m": model}, predict, customers[:10].to_dict("records"))) as (url, _):
        wait_for_engines(url)
        assert predict_concurrently(url, records) == allow_rounding(list(map(predict, records)))


class Refreshing:
    """Starts a thread when it is loaded, which a fork would lose."""

    def __init__(self):
        self.thread = threading.Thread(target=time.sleep, args=(600,), daemon=True)
        self.thread.start()

    def __reduce__(self):
        return Refreshing, ()

    def predict(self, record):
        return {"x": record["x"], "is_refreshing": self.thread.is_alive()}


def test_program_with_a_thread_is_loaded_by_each_worker(tmp_path):
    predict = Refreshing().predict
    manifest = save(tmp_path, {}, predict, [{"x": 0.5}, {"x": 1.5}])

    records = [{"x": x + 0.5} for x in range(24)]
    with serve(manifest, "--verbose") as (url, _):
        assert predict_concurrently(url, records) == list(map(predict, records))
    assert "has started a thread" in manifest.with_suffix(".log").read_text()


def test_first_start_profiles_only_a_plan_that_it_shows(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    model, predict = make_service()
    manifest = save(tmp_path, {"m": model}, predict, [{"x": 0.5}, {"x": 1.5}])

    plans = []
    for shows_plan in (False, True):
        prepared = prepare_planning(manifest, (), quick=True, shows_plan=shows_plan)
        plans.append(local_runtime_config(prepared, find_best_plans(prepared.problem)[0], Listen()))
        assert any(get_default_root().rglob("*.json")) is shows_plan

    unprofiled, profiled = plans
    assert unprofiled.in_place and profiled.in_place
    assert unprofiled.cells == profiled.cells
    assert unprofiled.transform_worker_count == profiled.transform_worker_count
    assert unprofiled.predicted_rows_per_second is None


def test_engine_with_threads_computes_in_forked_workers(tmp_path):
    import torch

    torch.manual_seed(0)
    network = torch.nn.Linear(2, 1).eval()

    def to_row(record):
        return np.array([[record["x"], 1.0]], np.float32)

    def combine(outputs, _):
        return float(outputs["m"][0, 0])

    records = [{"x": x + 0.5} for x in range(24)]
    settings = {"spec": {"members": [{"name": "m", "engines": {"pin": ["onnx.cpu.openvino"]}}]}}
    options = {"data": records[:3], "verify": False, "manifest": settings}
    report = ensemblectl.save(tmp_path / "saved", {"m": (network, to_row)}, combine, **options)

    expected = [network(torch.from_numpy(to_row(record))).item() for record in records]
    with serve(report.manifest) as (url, _):
        wait_for_engines(url)
        assert predict_concurrently(url, records) == allow_rounding(expected)
        assert 'engine="onnx.cpu.openvino"' in requests.get(f"{url}/metrics", timeout=60).text


def test_saved_function_gets_a_plan_that_runs_in_place(tmp_path):
    model, predict = make_service()
    manifest = save(tmp_path, {"m": model}, predict, [{"x": 0.5}, {"x": 1.5}])
    prepared = prepare_planning(manifest, (), quick=True, shows_plan=False)

    spec = prepared.ensemble.spec
    problem = build_problem(spec, prepared.digests, prepared.devices, prepared.profiles)
    assert find_best_plans(problem)[0].is_in_process


def test_plan_with_cells_adds_no_worker_to_a_function_with_state(tmp_path):
    calls = []

    def predict(record):
        calls.append(record)
        return len(calls)

    settings = {"spec": {"objective": {"p99Ms": 5000}}}
    manifest = save(tmp_path, {}, predict, [{"x": 0.5}, {"x": 1.5}], manifest=settings)
    prepared = prepare_planning(manifest, (), quick=True)
    config = local_runtime_config(prepared, find_best_plans(prepared.problem)[0], Listen())
    assert not config.in_place
    assert config.transform_worker_count == 1
