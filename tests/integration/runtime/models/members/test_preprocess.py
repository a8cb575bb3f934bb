"""Members with an ONNX preprocessing graph."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import torch
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config import Datatype, Device, Member, ModelFormat, ModelSource, TensorSpec
from ensemble_runtime.data.storage.cache import fetch_member, verified_prepare_path
from ensemble_runtime.errors import DigestMismatchError, ModelInvalidError
from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.members.loader import load_member

Spec = Callable[..., TensorSpec]


def source(path: Path, model_format: ModelFormat = ModelFormat.ONNX) -> ModelSource:
    digest = hashlib.sha256(path.read_bytes()).hexdigest()
    return ModelSource(uri=path.as_uri(), format=model_format, sha256=digest)


@pytest.fixture
def halves(tmp_path: Path) -> Callable[..., Path]:
    """Write a graph that converts bytes to floats and halves them."""

    def make(batch: int | str = "n", name: str = "raw", **outputs: Sequence[int | str] | None) -> Path:
        names = outputs or {"halves": [batch, 4]}
        nodes = [helper.make_node("Cast", [name], ["whole"], to=TensorProto.FLOAT)]
        nodes += [helper.make_node("Div", ["whole", "two"], [output]) for output in names]
        graph = helper.make_graph(
            nodes,
            "halves",
            [helper.make_tensor_value_info(name, TensorProto.UINT8, [batch, 4])],
            [helper.make_tensor_value_info(output, TensorProto.FLOAT, shape) for output, shape in names.items()],
            [numpy_helper.from_array(np.float32(2), "two")],
        )
        path = tmp_path / f"prepare-{len(list(tmp_path.iterdir()))}.onnx"
        onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)
        return path

    return make


@pytest.fixture
def prepared(core: Device, tmp_path: Path) -> Callable[..., Model]:
    """Return a function that fetches, verifies and loads a model and its preprocessing graph."""

    def run(
        model: ModelSource, graph: ModelSource, given: Sequence[TensorSpec], output: TensorSpec, **says: Any
    ) -> Model:
        member = Member(name="m", model=model, prepare=graph, **says)
        found = fetch_member(member, tmp_path / "cache")
        return load_member(member, found.path, tuple(given), (output,), core, prepare=verified_prepare_path(found))

    return run


@pytest.mark.parametrize(("batch", "says"), [("n", {}), (1, {}), ("n", {"inputs": {"halves": "x"}})])
def test_onnx_member_receives_graph_outputs(
    onnx_mlp: Callable[..., Path],
    halves: Callable[..., Path],
    prepared: Callable[..., Model],
    loaded: Callable[..., Model],
    spec: Spec,
    batch: int | str,
    says: dict[str, Any],
) -> None:
    path, prediction = onnx_mlp(), spec("y", 3)
    image = spec("image", 4, datatype=Datatype.UINT8)
    model = prepared(source(path), source(halves(batch)), [image], prediction, **says)
    plain = loaded(path, [spec("x", 4)], [prediction], ModelFormat.ONNX)
    rows = np.arange(20, dtype=np.uint8).reshape(5, 4)
    np.testing.assert_allclose(model.predict([rows])[0], plain.predict([rows.astype(np.float32) / 2])[0], rtol=1e-5)


def test_torch_member_receives_graph_outputs_and_passthrough_input(
    halves: Callable[..., Path], prepared: Callable[..., Model], spec: Spec, tmp_path: Path
) -> None:
    class Scaled(torch.nn.Module):
        def forward(self, scale: torch.Tensor, halves: torch.Tensor) -> torch.Tensor:
            return halves * scale

    path = tmp_path / "scaled.pt"
    torch.jit.script(Scaled()).save(path)
    inputs = [spec("scale", 1), spec("raw", 4, datatype=Datatype.UINT8)]
    model = prepared(source(path, ModelFormat.TORCH_SCRIPT), source(halves()), inputs, spec("y", 4))
    rows = np.arange(8, dtype=np.uint8).reshape(2, 4)
    scale = np.array([[2], [10]], np.float32)
    np.testing.assert_allclose(model.predict([scale, rows])[0], rows / 2 * scale)


def test_mismatch_error_lists_graph_outputs(
    onnx_mlp: Callable[..., Path], halves: Callable[..., Path], prepared: Callable[..., Model], spec: Spec
) -> None:
    image, prediction = spec("image", 4, datatype=Datatype.UINT8), spec("y", 3)
    with pytest.raises(ModelInvalidError, match=r"after `prepare`, which returns 'halves' FP32 \[4\]: .*shape \[5\]"):
        prepared(source(onnx_mlp(features=5)), source(halves()), [image], prediction)
    with pytest.raises(ModelInvalidError, match=r"inputs are raw; the manifest's inputs are image, age"):
        prepared(source(onnx_mlp()), source(halves()), [image, spec("age", 1)], prediction)
    with pytest.raises(ModelInvalidError, match=r"`prepare`: its output 'halves' has no type and shape"):
        prepared(source(onnx_mlp()), source(halves(halves=None)), [image], prediction)


def test_graph_digest_is_verified(
    onnx_mlp: Callable[..., Path], halves: Callable[..., Path], prepared: Callable[..., Model], spec: Spec
) -> None:
    other = source(halves()).model_copy(update={"sha256": "0" * 64})
    with pytest.raises(DigestMismatchError, match=r"prepare-0\.onnx"):
        prepared(source(onnx_mlp()), other, [spec("image", 4, datatype=Datatype.UINT8)], spec("y", 3))
