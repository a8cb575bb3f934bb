"""`ensemblectl up --watch` with real models, under traffic."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import yaml

from support.classifiers import MATRIX, ROWS, classify, infer, send_traffic, write_classifier
from support.testbed.certificates import certificate
from support.testbed.processes import free_ports
from support.watching import WatchedFolder

OTHER, RETRAINED, PERMUTED = 0.5 * MATRIX, 1.2 * MATRIX, np.roll(MATRIX, 1, axis=1)


class Project(WatchedFolder):
    """A manifest with the members a and b."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        for name, matrix in {"a": MATRIX, "b": OTHER, "retrained": RETRAINED, "permuted": PERMUTED}.items():
            write_classifier(folder / f"{name}.onnx", matrix)

    def write(self, a: str = "a", weight: float = 1, second: str = "b", **spec: Any) -> None:
        members = [
            {"name": name, "model": {"uri": f"file://./{file}.onnx", "format": "ONNX"}, "weight": own}
            | {"batchSizes": [32], "fuse": False}
            for name, file, own in (("a", a, weight), (second, "b", 1))
        ]
        spec = {
            "members": members,
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
            "combination": {"rule": "WeightedMean"},
            "devices": {"kinds": ["CPU"], "max": 1},
        } | spec
        head = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "ensemble"}}
        self.file.write_text(yaml.safe_dump(head | {"spec": spec}))


def test_edits_are_applied_or_rejected_without_a_failed_request(tmp_path: Path) -> None:
    project, rollout = Project(tmp_path), {"analysis": {"minRows": 300, "minAgreement": 0.9}}
    project.write()
    with project.serve() as process:
        project.expect("revision 1 is serving")
        with send_traffic(project.url) as responses:
            project.write(weight=3, rollout=rollout)
            project.expect("revision 2 is serving")
            project.file.write_text(project.file.read_text()[:200])
            project.expect("ensemble.yaml:", "not applied", "revision 2 keeps serving")
            project.write(weight=5, combination={"rule": "WeightedMean", "predictions": "Values"})
            project.expect("not applied: combination.predictions", "restart", "revision 2 keeps serving")
            project.write(second="c")
            project.expect("not applied: the list of members", "revision 2 keeps serving")
            project.write("permuted", 3, rollout=rollout)
            project.expect("revision 3 is rejected", "minAgreement", "revision 2 keeps serving")
            project.write("retrained", 3, rollout=rollout)
            project.expect("revision 4: all checks passed", "revision 4 is serving")
            assert infer(project.url, ROWS[:1])[0] == "4"
    assert process.returncode == 0
    versions = {"1": (MATRIX, 1), "2": (MATRIX, 3), "4": (RETRAINED, 3)}
    for rows, revision, output in responses:
        matrix, weight = versions[revision]
        expected = (weight * classify(rows, matrix) + classify(rows, OTHER)) / (weight + 1)
        np.testing.assert_allclose(output, expected, atol=1e-5)


def test_new_external_weights_are_served(tmp_path: Path) -> None:
    def write_weights(matrix: np.ndarray, path: Path) -> None:
        path.parent.mkdir(exist_ok=True)
        write_classifier(path, matrix)
        onnx.save(onnx.load(path), path, save_as_external_data=True, location="a.weights", size_threshold=0)

    project = Project(tmp_path)
    project.write()
    write_weights(MATRIX, tmp_path / "a.onnx")
    write_weights(PERMUTED, tmp_path / "new/a.onnx")
    with project.serve():
        project.expect("revision 1 is serving")
        (tmp_path / "new/a.weights").replace(tmp_path / "a.weights")
        project.expect("revision 2 is serving")
        expected = (classify(ROWS[:4], PERMUTED) + classify(ROWS[:4], OTHER)) / 2
        np.testing.assert_allclose(infer(project.url, ROWS[:4])[1], expected, atol=1e-5)


@pytest.mark.slow
def test_new_stacking_model_asks_for_a_restart(tmp_path: Path) -> None:
    def write_stacking_model(scale: float) -> None:
        header = '<ir_version: 8, opset_import: ["" : 17]> top (float[N,6] x) => (float[N,3] y)'
        model = onnx.parser.parse_model(header + "{ z = MatMul(x, w) y = Softmax(z) }")
        model.graph.initializer.append(onnx.numpy_helper.from_array(scale * np.eye(6, 3, dtype="f4"), "w"))
        onnx.save(model, tmp_path / "top.onnx")

    project = Project(tmp_path)
    project.write(combination={"rule": "Stacking", "model": {"uri": "file://./top.onnx", "format": "ONNX"}})
    write_stacking_model(1)
    with project.serve():
        project.expect("revision 1 is serving")
        write_stacking_model(2)
        project.expect("not applied: the file of combination.model changed", "restart", "revision 1 keeps serving")
        write_stacking_model(1)
        project.expect("nothing to apply")


@pytest.mark.slow
def test_analysis_without_traffic_times_out_or_is_decided_by_an_edit(tmp_path: Path) -> None:
    project = Project(tmp_path)
    project.write()
    with project.serve():
        project.expect("revision 1 is serving")
        project.write("retrained", rollout={"analysis": {"timeoutSeconds": 1}})
        project.expect("revision 2 is rejected: undecided after 1 s")
        project.write("retrained", rollout={"analysis": {}})
        project.expect("revision 3: analyzing")
        project.write(rollout={"analysis": {}})
        project.expect("revision 3 is rejected", "revision 1 keeps serving")
        project.write("missing")
        project.expect("missing.onnx", "revision 1 keeps serving")
        (tmp_path / "missing.onnx").write_bytes(b"half a model")
        project.expect("revision 4 is rejected", "revision 1 keeps serving")
        project.write("permuted", rollout={"analysis": {}})
        project.expect("revision 5: analyzing")
        project.write("permuted")
        project.expect("revision 6 is serving")
        write_classifier(tmp_path / "permuted.onnx", OTHER)
        project.expect("revision 7 is serving")
        np.testing.assert_allclose(infer(project.url, ROWS[:4])[1], classify(ROWS[:4], OTHER), atol=1e-5)


@pytest.mark.slow
def test_server_with_tls_and_api_keys_is_watched_with_a_key_or_a_metrics_port(tmp_path: Path) -> None:
    project, key = Project(tmp_path), "k" * 32
    (tmp_path / "keys").write_text(f"alice={key}")
    files = dict(zip(("certificateFile", "keyFile"), map(str, certificate(tmp_path, "server")), strict=True))
    serving = {"apiKeys": {"file": str(tmp_path / "keys")}, "tls": files}
    project.write(serving=serving)
    with project.serve() as process:
        project.expect("--watch", "ENSEMBLES_KEY")
        assert process.wait(60) != 0
    for own_key, more in (("", {"metricsPort": free_ports(1)[0]}), (key, {})):
        project.environment["ENSEMBLES_KEY"] = own_key
        project.write(serving=serving | more)
        with project.serve():
            project.expect("revision 1 is serving")
            project.write(weight=2, serving=serving | more)
            project.expect("revision 2 is serving")
