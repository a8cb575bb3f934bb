"""Members are checked against the manifest before planning, even if their profiles are cached."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path

import onnx
import pytest
from onnx import TensorProto, helper

pytestmark = pytest.mark.lengthy

Run = Callable[..., subprocess.CompletedProcess[str]]

MANIFEST = """\
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {name: folds}
spec:
  inputs: [{name: x, datatype: FP32, shape: [4]}]
  outputs: [{name: y, datatype: FP32, shape: [4]}]
  members:
    - {name: fold, model: {uri: "file://./fold.onnx", format: onnx}, batchSizes: [1]}
  devices: {kinds: [cpu], max: 1}
"""


@pytest.mark.extended
def test_stacking_model_with_wrong_width_fails_planning(ensemblectl: Run, tmp_path: Path) -> None:
    for name, width in (("fold", 4), ("stack", 8)):
        x = helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", width])
        y = helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", 4])
        cut = [helper.make_node("Split", ["x"], ["a", "b"], axis=1), helper.make_node("Add", ["a", "b"], ["y"])]
        nodes = [helper.make_node("Softmax", ["x"], ["y"])] if width == 4 else cut
        graph = helper.make_graph(nodes, name, [x], [y])
        model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
        onnx.save(model, tmp_path / f"{name}.onnx")
    stacking = '  combination: {rule: Stacking, model: {uri: "file://./stack.onnx", format: onnx}}\n'
    fold = next(line for line in MANIFEST.splitlines(keepends=True) if "name: fold," in line)
    for members, code in ((1, 68), (2, 0)):
        more = "".join(fold.replace("name: fold,", f"name: fold{i},") for i in range(1, members))
        (tmp_path / "folds.yaml").write_text(MANIFEST.replace(fold, fold + more) + stacking)
        done = ensemblectl("plan", tmp_path / "folds.yaml")
        assert done.returncode == code, done.stderr
        if code:
            assert ("member 'stacking': " in done.stderr and "[-1, 8]" in done.stderr) or "8" in done.stderr


def test_edited_manifest_is_rechecked_despite_cached_profiles(ensemblectl: Run, tmp_path: Path) -> None:
    values = [helper.make_tensor_value_info(name, TensorProto.FLOAT, ["rows", 4]) for name in "xy"]
    graph = helper.make_graph([helper.make_node("Softmax", ["x"], ["y"])], "fold", values[:1], values[1:])
    onnx.save(
        helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), tmp_path / "fold.onnx"
    )
    manifest = tmp_path / "folds.yaml"

    wrong = MANIFEST.replace("name: y, datatype: FP32, shape: [4]", "name: y, datatype: FP32, shape: [5]")
    for text, code in ((wrong, 68), (MANIFEST, 0), (wrong, 68)):  # a failed check is not cached
        manifest.write_text(text)
        done = ensemblectl("plan", manifest)
        assert done.returncode == code, done.stderr
        if code:
            assert "member 'fold': output 'y' has shape [1, 4], expected [1, 5]" in done.stderr
            assert done.stderr.count("\n") == 1

    (tmp_path / "fold.onnx").rename(tmp_path / "moved.onnx")
    digest = sha256((tmp_path / "moved.onnx").read_bytes()).hexdigest()
    manifest.write_text(MANIFEST.replace("format: onnx", f"format: onnx, sha256: {digest}"))
    known = ensemblectl("plan", manifest)  # the check is cached, so nothing is loaded
    assert (known.returncode, known.stderr) == (0, "")
