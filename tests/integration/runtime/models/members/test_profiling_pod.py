"""Runs the commands of a profiling pod's containers, with the model store reachable only for the init container."""

import functools
import hashlib
import json
import subprocess
import sys
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import lightgbm
import numpy as np

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.model_volumes import CACHE
from ensemble_operator.manifests.pod import CONFIG_FOLDER, TERMINATION_LOG
from ensemble_operator.manifests.profiling import _MODEL_FIELDS, build_profiling_objects, parse_profiles
from ensemble_runtime.config import DeviceKind, Member
from support.sample_objects import IMAGES, ensemble


def run_container(container, folder):
    """Run a container's command with its mount points replaced by paths in `folder`."""
    arguments = []
    for word in container["command"][1:]:
        mount = next((path for path in (CONFIG_FOLDER, "/tmp") if word.startswith(f"{path}/")), None)
        local = {CACHE: folder / "cache", TERMINATION_LOG: folder / "message"}.get(word, word)
        arguments.append(str(folder / word.removeprefix(f"{mount}/") if mount else local))
    command = [sys.executable, "-m", "ensemble_runtime", *arguments]
    finished = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert finished.returncode == 0, finished.stderr


def build_pod(spec, member_index, folder):
    """Return the profiling pod of a member, and write the files of its ConfigMap into `folder`."""
    head = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "e"}}
    parsed = InferenceEnsemble.model_validate(head | {"spec": spec})
    core = Device("cpu0", "x", DeviceKind.CPU, "cpu-1", 2**30)
    config_map, pod = build_profiling_objects(parsed, "uid", parsed.spec.members[member_index], core, IMAGES)
    for name, text in config_map["data"].items():
        (folder / name).write_text(text)
    return pod


def test_unpinned_private_model_is_profiled_without_access_to_its_store(onnx_mlp, tmp_path):
    model = onnx_mlp()
    handler = functools.partial(SimpleHTTPRequestHandler, directory=model.parent)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as store:
        source = {"uri": f"http://127.0.0.1:{store.server_port}/{model.name}", "format": "ONNX", "secretName": "store"}
        spec = ensemble(outputs=[{"name": "y", "datatype": "FP32", "shape": [3]}], devices={"kinds": ["CPU"]})["spec"]
        spec["members"] = [{"name": "a", "model": source, "batchSizes": [1], "rowsInteract": True}]
        pod = build_pod(spec, 0, tmp_path)
        threading.Thread(target=store.serve_forever, daemon=True).start()
        try:
            run_container(pod["spec"]["initContainers"][0], tmp_path)
        finally:
            store.shutdown()
    assert "store" not in json.dumps(pod["spec"]["containers"])
    run_container(pod["spec"]["containers"][0], tmp_path)
    (profile,) = parse_profiles((tmp_path / "message").read_text())
    assert profile.digest == hashlib.sha256(model.read_bytes()).hexdigest()


def test_member_of_a_higher_level_is_profiled_with_its_stacked_input(tmp_path):
    path = tmp_path / "top.txt"
    rows = np.random.default_rng(0).normal(size=(50, 5))
    lightgbm.train({"verbose": -1}, lightgbm.Dataset(rows, rows[:, 4]), 2).save_model(path)
    inputs = [
        {"name": "x", "datatype": "FP32", "shape": [4]},
        {"name": "level1", "datatype": "FP32", "shape": [1], "stack": {"groups": [["base"]]}},
    ]
    outputs = [{"name": "y", "datatype": "FP32", "shape": [1]}]
    spec = ensemble(inputs=inputs, outputs=outputs, devices={"kinds": ["CPU"]})["spec"]
    model = {"uri": path.as_uri(), "format": "LightGBM"}
    spec["members"] = [{"name": "base", "model": model}, {"name": "top", "model": model, "level": 2, "batchSizes": [1]}]

    run_container(build_pod(spec, 1, tmp_path)["spec"]["containers"][0], tmp_path)
    (profile,) = parse_profiles((tmp_path / "message").read_text())
    assert [point.batch_size for point in profile.points] == [1]


def test_each_member_field_reaches_the_pod_or_is_irrelevant_to_it():
    passed = {"name", "model", "prepare", "precision", "partition", *_MODEL_FIELDS}
    assert Member.model_fields.keys() - passed == {"weight", "shadow", "predictions"}
