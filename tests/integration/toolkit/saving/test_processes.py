"""The processes of `up` for an ensemble that runs in-process, and the libraries that they keep."""

import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import psutil
import pytest
import requests
from prometheus_client.parser import text_string_to_metric_families
from sklearn.linear_model import LinearRegression

import ensemblectl
from ensemble_runtime.config import Listen
from ensemblectl.running.local.planning import find_best_plans, prepare_planning
from ensemblectl.running.local.profile_store import get_default_root
from ensemblectl.running.local.serving import find_free_port, local_runtime_config
from ensemblectl.running.local.unprofiled_plans import build_nominal_plan
from support.saving import allow_rounding, predict_concurrently, serve, wait_for_engines
from support.testbed.processes import wait_for

RECORDS = [{"x": x + 0.5} for x in range(4)]
DOUBLED = allow_rounding([2 * record["x"] for record in RECORDS])
STALLING_IMPORT = """
import pathlib, signal, sys

class Staller:
    def find_spec(self, name, *_):
        if name == "sklearn":
            pathlib.Path(__file__).with_name("stalled").touch()
            signal.pause()

sys.meta_path.insert(0, Staller())
"""


@pytest.fixture(autouse=True)
def _empty_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def save(folder, form="predict", verify=False):
    model = LinearRegression().fit([[0.0], [1.0]], [0.0, 2.0])

    def to_row(record):
        return np.array([[record["x"]]])

    def predict(record):
        return float(model.predict(to_row(record))[0])

    def combine(outputs, _):
        return float(outputs["m"].ravel()[0])

    options = {"data": RECORDS, "verify": verify}
    if form == "predict":
        return ensemblectl.save(folder / "saved", {"m": model}, predict=predict, **options).manifest
    return ensemblectl.save(folder / "saved", {"m": (model, to_row)}, combine, **options).manifest


def read_processes(url):
    """Return the processes that the metrics list, by role."""
    families = text_string_to_metric_families(requests.get(f"{url}/metrics", timeout=60).text)
    (memory,) = (family for family in families if family.name == "ensemble_process_resident_bytes")
    return {sample.labels["role"]: psutil.Process(int(sample.labels["pid"])) for sample in memory.samples}


def has_loaded(process, package):
    return f"/{package}/" in Path(f"/proc/{process.pid}/maps").read_text()


@pytest.mark.parametrize("form", ["predict", "combine"])
@pytest.mark.usefixtures("new_interpreters")
def test_only_the_processes_that_records_need_are_left(tmp_path, form):
    with serve(save(tmp_path, form)) as (url, _):
        wait_for_engines(url)
        assert predict_concurrently(url, RECORDS) == DOUBLED
        processes = read_processes(url)
        supervisor = processes["supervisor"]
        command = supervisor.parent()
        listed = set(processes.values())

        assert {role for role in processes if "transform" not in role} == {"supervisor", "gateway"}
        assert command.ppid() == psutil.Process().pid
        wait_for(lambda: len(set(command.children(recursive=True)) - listed) == 1, "only a program server besides")
        assert not has_loaded(command, "numpy")
        assert not has_loaded(supervisor, "onnxruntime")
        assert has_loaded(supervisor, "sklearn")  # both sets of workers share it
    assert not any(get_default_root().rglob("*.json"))


def test_gateway_recovers_without_a_combiner(tmp_path):
    with serve(save(tmp_path)) as (url, _):
        wait_for_engines(url)
        gateway = read_processes(url)["gateway"]
        gateway.kill()
        gateway.wait()

        wait_for(lambda: requests.get(f"{url}/v2/health/ready", timeout=60).ok, "the new gateway and its workers")
        assert predict_concurrently(url, RECORDS) == DOUBLED
        assert "combiner" not in read_processes(url)


def test_up_reports_a_killed_supervisor(tmp_path):
    manifest = save(tmp_path)
    with serve(manifest) as (url, _):
        read_processes(url)["supervisor"].kill()

        wait_for(lambda: "signal 9" in manifest.with_suffix(".log").read_text(), "the message of up")


def test_signal_during_the_imports_leaves_no_process(tmp_path, monkeypatch):
    manifest = save(tmp_path)
    (tmp_path / "sitecustomize.py").write_text(STALLING_IMPORT)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    port = str(find_free_port("127.0.0.1"))
    with psutil.Popen([sys.executable, "-m", "ensemblectl", "up", manifest, "--port", port]) as command:
        wait_for((tmp_path / "stalled").exists, "the import of scikit-learn")
        (host,) = command.children()
        command.send_signal(signal.SIGTERM)

        assert command.wait() == 0
    assert not host.is_running()


@pytest.mark.parametrize("form", ["predict", "combine"])
def test_plan_without_profiles_is_that_of_the_solver_until_the_members_are_profiled(tmp_path, form):
    manifest = save(tmp_path, form, verify=True)

    prepared = prepare_planning(manifest, (), quick=True, shows_plan=False)
    assert prepared.is_nominal
    plans = (build_nominal_plan(prepared.problem), find_best_plans(prepared.problem)[0])
    built, solved = (local_runtime_config(prepared, plan, Listen()) for plan in plans)
    assert built == solved
    assert built.in_place

    subprocess.run([sys.executable, "-m", "ensemblectl", "profile", manifest], check=True)
    assert not prepare_planning(manifest, (), quick=True, shows_plan=False).is_nominal
