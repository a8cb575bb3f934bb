"""Format detection and signatures, read without running the model."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import onnx
import pytest
import torch
from onnx import TensorProto, helper, numpy_helper
from torch import nn

from ensemble_runtime.config import Datatype, ModelFormat
from ensemble_runtime.config.model_description import Signature, TensorSignature
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.registry import detect_format, read_signature
from ensemble_runtime.models.backends.torch.graph import suppress_warnings


class Backbone(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(4, 8), nn.Linear(8, 3)

    def forward(self, image: torch.Tensor, mask: torch.Tensor) -> dict[str, torch.Tensor]:
        features = self.body(image) * mask
        return {"logits": self.head(features), "features": features}


EXAMPLES = torch.zeros(2, 4), torch.ones(2, 1, dtype=torch.int64)
IMAGE = TensorSignature(name="image", datatype=Datatype.FP32, shape=(-1, 4))
MASK = TensorSignature(name="mask", datatype=Datatype.INT64, shape=(-1, 1))


def signature_of(path: Path) -> Signature:
    return read_signature(path, detect_format(path))


def test_onnx_signature_is_complete(onnx_mlp):
    found = signature_of(onnx_mlp(features="length"))
    assert found.format is ModelFormat.ONNX
    assert found.inputs == (TensorSignature(name="x", datatype=Datatype.FP32, shape=(-1, -1)),)
    assert found.outputs == (
        TensorSignature(name="s", datatype=Datatype.FP32),
        TensorSignature(name="y", datatype=Datatype.FP32, shape=(-1, 3)),
    )
    assert found.inputs[0].fixed_batch is None
    assert signature_of(onnx_mlp(batch=7)).inputs[0].fixed_batch == 7


def test_initializers_listed_as_inputs_are_excluded(tmp_path):
    values = [helper.make_tensor_value_info(name, TensorProto.FLOAT, [None, 2]) for name in ("x", "w", "y")]
    weights = [numpy_helper.from_array(torch.zeros(1, 2).numpy(), "w")]
    graph = helper.make_graph([helper.make_node("Add", ["x", "w"], ["y"])], "old", values[:2], values[2:], weights)
    onnx.save(helper.make_model(graph), tmp_path / "old.onnx")
    assert [tensor.name for tensor in signature_of(tmp_path / "old.onnx").inputs] == ["x"]


def test_unsupported_types_are_described(tmp_path):
    number = helper.make_tensor_type_proto(TensorProto.FLOAT, [])
    maps = helper.make_sequence_type_proto(helper.make_map_type_proto(TensorProto.INT64, number))
    graph = helper.make_graph(
        [helper.make_node("ZipMap", ["x"], ["p"], domain="ai.onnx.ml", classlabels_int64s=[0, 1])],
        "forest",
        [helper.make_tensor_value_info("x", TensorProto.COMPLEX64, [None, 2])],
        [helper.make_value_info("p", maps)],
    )
    onnx.save(helper.make_model(graph), tmp_path / "forest.onnx")
    found = signature_of(tmp_path / "forest.onnx")
    assert (found.inputs[0].kind, found.outputs[0].kind) == ("a tensor of complex64", "a sequence of maps")


def test_export_signature_has_names_types_and_dynamic_sizes(tmp_path):
    rows = torch.export.Dim("rows")
    program = torch.export.export(Backbone().eval(), EXAMPLES, dynamic_shapes=({0: rows}, {0: rows}))
    torch.export.save(program, tmp_path / "model.pt2")
    found = signature_of(tmp_path / "model.pt2")
    assert found.format is ModelFormat.TORCH_EXPORT
    assert found.inputs == (IMAGE, MASK)
    assert found.outputs == (
        TensorSignature(name="logits", datatype=Datatype.FP32, shape=(-1, 3)),
        TensorSignature(name="features", datatype=Datatype.FP32, shape=(-1, 8)),
    )


def test_traced_signature_has_shapes_and_scripted_has_names(tmp_path):
    with suppress_warnings():
        torch.jit.trace(Backbone().eval(), EXAMPLES, strict=False).save(tmp_path / "traced.pt")
        torch.jit.script(Backbone().eval()).save(tmp_path / "scripted.pt")
    assert signature_of(tmp_path / "traced.pt") == Signature(format=ModelFormat.TORCH_SCRIPT, inputs=(IMAGE, MASK))
    scripted = signature_of(tmp_path / "scripted.pt")
    assert scripted.inputs == (TensorSignature(name="image"), TensorSignature(name="mask"))


def test_onnx_signature_imports_neither_onnxruntime_nor_torch(onnx_mlp):
    code = (
        "import sys; from pathlib import Path; from ensemble_runtime.models.backends.registry import *; "
        "path = Path(sys.argv[1]); read_signature(path, detect_format(path)); "
        "print({'torch', 'onnxruntime'} & {*sys.modules})"
    )
    done = subprocess.run([sys.executable, "-c", code, onnx_mlp()], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "set()"


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (b"", "not a model; expected ONNX"),
        (b"# Models\n", "not a model; expected ONNX"),
        (b"\x89HDF\r\n\x1a\n", "tf2onnx"),
        (b"\x80\x04\x95", "pickled"),
        (b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
        (b'\x40\0\0\0\0\0\0\0{"w":{}}', "safetensors"),
    ],
)
def test_unsupported_files_are_identified(tmp_path, content, words):
    (tmp_path / "file").write_bytes(content)
    with pytest.raises(ModelInvalidError, match=words):
        signature_of(tmp_path / "file")


def test_torch_save_pickle_is_rejected(tmp_path):
    torch.save(Backbone().state_dict(), tmp_path / "weights.pt")
    with pytest.raises(ModelInvalidError, match=r"pickled by torch\.save"):
        signature_of(tmp_path / "weights.pt")


def test_wrong_format_error_names_actual_format(loaded, spec, onnx_mlp, tmp_path):
    def load_error(path, model_format):
        with pytest.raises(ModelInvalidError) as error:
            loaded(path, [spec("x", 4)], [spec("y", 3)], model_format)
        return str(error.value)

    traced = tmp_path / "net.pt"
    with suppress_warnings():
        torch.jit.trace(torch.nn.Linear(4, 3), torch.zeros(2, 4)).save(str(traced))
    assert load_error(onnx_mlp(), ModelFormat.TORCH_SCRIPT).endswith("a file in ONNX; set `model.format: ONNX`")
    assert load_error(onnx_mlp(), ModelFormat.TORCH_EXPORT).endswith("a file in ONNX; set `model.format: ONNX`")
    assert load_error(traced, ModelFormat.ONNX).endswith("set `model.format: TorchScript`")
    (tmp_path / "pointer.onnx").write_text("version https://git-lfs.github.com/spec/v1\noid sha256:0\n")
    assert "run `git lfs pull`" in load_error(tmp_path / "pointer.onnx", ModelFormat.ONNX)
