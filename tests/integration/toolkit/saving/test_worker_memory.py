"""The plan of a saved `predict` counts the memory of its waiting records, and each worker has one thread a pool."""

import os

import numpy as np
import pytest

import ensemblectl
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.planning_problem import build_problem
from ensemble_operator.planner import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import MIB, build_table
from ensemble_runtime.config import DeviceKind
from ensemblectl.running.local.profiling import _measure_transforms
from ensemblectl.util.manifests.files import read_manifest
from support.saving import make_tokenizer, post_record, serve

GPU = Device("gpu0", "node", DeviceKind.GPU, "A100", 2**34)


class Summer:
    def predict(self, rows):
        return rows.sum(axis=1)


class LoadingPeak:
    """Loading it takes more memory for a moment than any record does."""

    def __reduce__(self):
        return eval, ("len(b'x' * 2**28)",)


def plan_on_gpu(folder, mib_per_letter, **serving):
    summer = Summer()
    peak = LoadingPeak()

    def predict(record):
        volume = np.ones(len(record["text"][:64]) * mib_per_letter * MIB + 1, np.uint8)
        return float(summer.predict(np.ones((len(record["text"][:64]), 2))).sum() + volume[-1] + bool(peak))

    settings = {"members": [{"name": "m", "deviceKinds": ["GPU"]}], "serving": serving}
    data = [{"text": "a"}, {"text": "a" * 64}]
    report = ensemblectl.save(
        folder, {"m": summer}, predict=predict, data=data, verify=False, manifest={"spec": settings}
    )
    spec = read_manifest(report.manifest).ensemble.spec
    member = Profile("0" * 64, "A100", "FP32", (Point(32, 1.0, MIB),))
    profiles = build_table([_measure_transforms(spec, None, quiet=True), member])
    return make_plan(build_problem(spec, {"m": "0" * 64}, [GPU], profiles, local_cores=2)).transform


def test_large_records_get_their_memory_and_fewer_waiting_workers(tmp_path, new_interpreters):
    transform = plan_on_gpu(tmp_path / "saved", mib_per_letter=2)
    assert transform.stage.idle_worker_bytes > 128 * MIB
    assert 2 < transform.workers <= 2 + 2048 // 256


def test_waiting_records_get_workers_beside_those_of_the_spec(tmp_path, new_interpreters):
    transform = plan_on_gpu(tmp_path / "saved", mib_per_letter=0, transformWorkers=2)
    assert transform.workers > 32
    assert (transform.workers - 2) * transform.stage.worker_bytes <= 2048 * MIB


@pytest.mark.slow
def test_tokenizer_starts_no_thread_for_each_core(tmp_path, monkeypatch, new_interpreters):
    tokenizer = make_tokenizer().backend_tokenizer

    def count_threads(record):
        tokenizer.encode_batch([record["text"]] * 64)
        return len(os.listdir("/proc/self/task")) if record["text"] == "count" else 0  # noqa: PTH208

    data = [{"text": "the essay"}, {"text": "is long"}]
    report = ensemblectl.save(tmp_path / "saved", {}, predict=count_threads, data=data, verify=False)
    monkeypatch.setenv("RAYON_RS_NUM_CPUS", "64")  # its default on such a machine
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "true")
    with serve(report.manifest) as (url, _):
        (threads,) = post_record(url, {"text": "count"}).json()["predictions"]
    assert 1 <= threads < 8
