"""Files from common exporters are served without modification."""

from __future__ import annotations

import dataclasses
import functools
import http.server
import subprocess
import sys
import threading

import numpy as np
import onnx
import pytest
import torch
from onnx import TensorProto, helper, numpy_helper
from torch import nn

from ensemble_runtime.config import Datatype, ModelFormat, ModelSource
from ensemble_runtime.data.storage.cache import fetch, trim_cache
from ensemble_runtime.errors import DigestMismatchError, ModelInvalidError, ModelUnavailableError
from ensemble_runtime.models.backends.checks import warm_up
from ensemble_runtime.models.backends.onnx.graph import read_graph_with_weights
from ensemble_runtime.models.backends.torch.graph import suppress_warnings

ONNX, SCRIPT, EXPORT = ModelFormat.ONNX, ModelFormat.TORCH_SCRIPT, ModelFormat.TORCH_EXPORT
WEIGHTS = np.random.default_rng(0).normal(size=(4, 3)).astype(np.float32)


def rows(count, *shape):
    return np.random.default_rng(count).normal(size=(count, *shape)).astype(np.float32)


def softmax(z):
    e = np.exp(z - z.max(-1, keepdims=True))
    return e / e.sum(-1, keepdims=True)


def graph(path, nodes, inputs, outputs, *weights, opsets=(("", 17),)):
    """Write an ONNX file; inputs and outputs are (name, shape) pairs or value infos."""
    values = [
        [v if not isinstance(v, tuple) else helper.make_tensor_value_info(v[0], TensorProto.FLOAT, v[1]) for v in side]
        for side in (inputs, outputs)
    ]
    made = helper.make_graph(nodes, "g", *values, [numpy_helper.from_array(value, name) for name, value in weights])
    opset_imports = [helper.make_opsetid(*opset) for opset in opsets]
    onnx.save(helper.make_model(made, opset_imports=opset_imports, ir_version=8), path)
    return path


# External data


@pytest.fixture
def split(onnx_mlp):
    """A model with external data, as torch.onnx.export writes it."""
    path = onnx_mlp(save_as_external_data=True, location="side.bin", size_threshold=0)
    yield path
    path.with_name("side.bin").unlink(missing_ok=True)


def test_external_data_is_served_and_covered_by_digest(loaded, spec, onnx_mlp, split, tmp_path):
    source = ModelSource(uri=split.as_uri(), format=ONNX)
    found = fetch(source, tmp_path)
    (answer,) = loaded(split, [spec("x", 4)], [spec("y", 3)], ONNX).predict([rows(3, 4)])
    (expected,) = loaded(onnx_mlp(), [spec("x", 4)], [spec("y", 3)], ONNX).predict([rows(3, 4)])
    np.testing.assert_allclose(answer, expected, rtol=1e-6)
    side = split.with_name("side.bin")
    together = subprocess.run(f"cat {split} {side} | sha256sum", shell=True, capture_output=True, text=True, check=True)
    assert found.sha256 == together.stdout.split()[0]
    side.write_bytes(side.read_bytes()[::-1])
    with pytest.raises(DigestMismatchError):
        fetch(source.model_copy(update={"sha256": found.sha256}), tmp_path)


def test_graph_is_read_with_external_data_from_cache(onnx_mlp, split, tmp_path):
    cached = tmp_path / "entry"
    cached.write_bytes(split.read_bytes())
    (tmp_path / "entry.files").mkdir()
    (tmp_path / "entry.files" / "side.bin").write_bytes(split.with_name("side.bin").read_bytes())
    expected = [numpy_helper.to_array(tensor) for tensor in onnx.load(onnx_mlp()).graph.initializer]
    for path in (split, cached):
        found = [numpy_helper.to_array(tensor) for tensor in read_graph_with_weights(path).graph.initializer]
        assert all(map(np.array_equal, found, expected))


def test_digest_without_external_data_reports_full_digest(split, tmp_path):
    alone = subprocess.run(["sha256sum", split], capture_output=True, text=True, check=True).stdout.split()[0]
    with pytest.raises(DigestMismatchError, match=r"covers only the graph.*sha256: [0-9a-f]{64}"):
        fetch(ModelSource(uri=split.as_uri(), format=ONNX, sha256=alone), tmp_path)


def test_missing_external_data_file_is_named(split, tmp_path):
    split.with_name("side.bin").unlink()
    with pytest.raises(ModelUnavailableError, match=r"No such file.*side\.bin; the model stores external weights"):
        fetch(ModelSource(uri=split.as_uri(), format=ONNX), tmp_path)


def test_external_data_outside_model_folder_is_rejected(onnx_mlp, tmp_path):
    model = onnx.load(onnx_mlp())
    for tensor in model.graph.initializer:
        onnx.external_data_helper.set_external_data(tensor, "../../secret")
        tensor.ClearField("raw_data")
    (tmp_path / "model.onnx").write_bytes(model.SerializeToString())
    with pytest.raises(ModelInvalidError, match="outside of its folder"):
        fetch(ModelSource(uri=(tmp_path / "model.onnx").as_uri(), format=ONNX), tmp_path)


# Fixed batch size


@pytest.mark.parametrize("size", [1, 4])
@pytest.mark.parametrize("baked", [[1, 6], [1, -1], [1, 2, 3]])
def test_fixed_batch_in_reshape_is_made_dynamic(loaded, spec, tmp_path, caplog, size, baked):
    last = 6 if len(baked) == 2 else 3
    nodes = [helper.make_node("Reshape", ["x", "to"], ["flat"]), helper.make_node("MatMul", ["flat", "w"], ["y"])]
    weights = rows(last, 5)
    shape = np.array([size, *baked[1:]])
    out = [size, *baked[1:-1], 5]
    path = graph(tmp_path / "m.onnx", nodes, [("x", [size, 2, 3])], [("y", out)], ("to", shape), ("w", weights))
    model = loaded(path, [spec("x", 2, 3)], [spec("y", *out[1:])], ONNX)
    for count in (1, 4, 7):
        x = rows(count, 2, 3)
        expected = x.reshape(count, *baked[1:]) @ weights
        np.testing.assert_allclose(model.predict([x])[0], expected, rtol=1e-4, atol=1e-5)
    assert type(model).__name__ == "OnnxModel"
    assert not caplog.text


def test_unchangeable_fixed_batch_runs_at_exported_size(loaded, spec, tmp_path, caplog):
    nodes = [
        helper.make_node("Add", ["x", "each"], ["z"]),  # a constant with an entry for each of the two rows
        helper.make_node("Sub", ["z", "each"], ["y"]),
    ]
    path = graph(tmp_path / "m.onnx", nodes, [("x", [2, 4])], [("y", [2, 4])], ("each", rows(2, 4)))
    model = loaded(path, [spec("x", 4)], [spec("y", 4)], ONNX)
    for count in (1, 2, 5):
        np.testing.assert_allclose(model.predict([rows(count, 4)])[0], rows(count, 4), atol=1e-5)
    assert "batches of 2" in caplog.text


class Baked(nn.Module):
    def __init__(self, size):
        super().__init__()
        self.size, self.head = size, nn.Linear(6, 3)

    def forward(self, x):
        return self.head(x.reshape(self.size, 6))


@pytest.mark.parametrize("size", [1, 4])
@pytest.mark.parametrize("model_format", [SCRIPT, EXPORT])
def test_fixed_batch_torch_model_runs_at_exported_size(loaded, spec, tmp_path, model_format, size):
    module, example = Baked(size).eval(), torch.randn(size, 2, 3)
    if model_format is SCRIPT:
        with suppress_warnings():
            torch.jit.trace(module, example).save(str(tmp_path / "m"))
    else:
        torch.export.save(torch.export.export(module, (example,)), tmp_path / "m.pt2")
        (tmp_path / "m.pt2").rename(tmp_path / "m")
    model = loaded(tmp_path / "m", [spec("x", 2, 3)], [spec("y", 3)], model_format)
    for count in (1, 4, 6):
        x = torch.from_numpy(rows(count, 2, 3))
        expected = module.head(x.reshape(count, 6)).detach()
        np.testing.assert_allclose(model.predict([x.numpy()])[0], expected, rtol=1e-4, atol=1e-5)


# Dictionary, sequence and object outputs


@pytest.mark.parametrize("labels", [{"classlabels_int64s": [0, 1, 2]}, {"classlabels_strings": ["b", "a", "c"]}])
def test_zipmap_output_is_served_as_tensor(loaded, spec, tmp_path, labels):
    kind = TensorProto.INT64 if "classlabels_int64s" in labels else TensorProto.STRING
    number = helper.make_tensor_type_proto(TensorProto.FLOAT, [])
    maps = helper.make_sequence_type_proto(helper.make_map_type_proto(kind, number))
    nodes = [
        helper.make_node("MatMul", ["X", "w"], ["raw"]),
        helper.make_node("Softmax", ["raw"], ["p"], axis=1),
        helper.make_node("ZipMap", ["p"], ["output_probability"], domain="ai.onnx.ml", **labels),
    ]
    outputs = [helper.make_value_info("output_probability", maps)]
    opsets = (("", 13), ("ai.onnx.ml", 1))
    path = graph(tmp_path / "m.onnx", nodes, [("X", [None, 4])], outputs, ("w", WEIGHTS), opsets=opsets)
    model = loaded(path, [spec("X", 4)], [spec("output_probability", 3)], ONNX)
    np.testing.assert_allclose(model.predict([rows(5, 4)])[0], softmax(rows(5, 4) @ WEIGHTS), rtol=1e-5)


class Backbone(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(4, 8), nn.Linear(8, 3)

    def forward(self, x):
        features = self.body(x)
        return self.head(features), (features, features + 1)


@dataclasses.dataclass
class ModelOutput:
    logits: torch.Tensor
    hidden_states: tuple


class HuggingFace(Backbone):
    def forward(self, x):
        return ModelOutput(*super().forward(x))


@pytest.mark.parametrize("says", [{}, {"outputs": {"p": "0"}}])
@pytest.mark.parametrize("model_format", [SCRIPT, EXPORT])
def test_first_of_nested_outputs_is_selected(loaded, spec, tmp_path, model_format, says):
    module, example = Backbone().eval(), torch.randn(2, 4)
    if model_format is SCRIPT:
        with suppress_warnings():
            torch.jit.trace(module, example).save(str(tmp_path / "m"))
    else:
        program = torch.export.export(module, (example,), dynamic_shapes=({0: torch.export.Dim("n")},))
        torch.export.save(program, tmp_path / "m.pt2")
        (tmp_path / "m.pt2").rename(tmp_path / "m")
    model = loaded(tmp_path / "m", [spec("x", 4)], [spec("p", 3)], model_format, says=says)
    expected = module(torch.from_numpy(rows(3, 4)))
    np.testing.assert_allclose(model.predict([rows(3, 4)])[0], expected[0].detach(), rtol=1e-4, atol=1e-5)
    model = loaded(tmp_path / "m", [spec("x", 4)], [spec("f", 8)], model_format, says={"outputs": {"f": "2"}})
    np.testing.assert_allclose(model.predict([rows(3, 4)])[0], expected[1][1].detach(), rtol=1e-4, atol=1e-5)


LOAD = """
import sys; from pathlib import Path; import numpy as np
from ensemble_runtime.config import *; from ensemble_runtime.models.members.loader import load_member as load
device = Device(name="cpu", kind="CPU", type="cpu-1", memory_bytes=1, cores=(0,))
member = Member(name="m", model=ModelSource(uri="file:///m", format="TorchExport"))
specs = [TensorSpec(name=name, datatype="FP32", shape=(size,)) for name, size in (("x", 4), ("logits", 3))]
model = load(member, Path(sys.argv[1]), (specs[0],), (specs[1],), device)
print(model.predict([np.ones((2, 4), np.float32)])[0].tolist())
"""


@pytest.mark.extended
def test_output_of_unimported_class_is_matched_by_field(tmp_path):
    torch.export.register_dataclass(ModelOutput, serialized_type_name="transformers.modeling_outputs.ModelOutput")
    module = HuggingFace().eval()
    program = torch.export.export(module, (torch.randn(2, 4),), dynamic_shapes=({0: torch.export.Dim("n")},))
    torch.export.save(program, tmp_path / "m.pt2")
    done = subprocess.run([sys.executable, "-c", LOAD, tmp_path / "m.pt2"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    expected = module(torch.ones(2, 4)).logits.detach()
    np.testing.assert_allclose(eval(done.stdout), expected, rtol=1e-4, atol=1e-5)


class Detector(nn.Module):
    """Marks the boxes that torchvision's non-maximum suppression keeps."""

    def forward(self, boxes: torch.Tensor) -> torch.Tensor:
        keep = torch.ops.torchvision.nms(boxes[0, :, :4], boxes[0, :, 4], 0.5)
        return torch.zeros(boxes.shape[1]).index_fill(0, keep, 1.0)[None]


LOAD_DETECTOR = """
import sys; from pathlib import Path; import numpy as np
from ensemble_runtime.config import *; from ensemble_runtime.models.members.loader import load_member as load
assert "torchvision" not in sys.modules
device = Device(name="cpu", kind="CPU", type="cpu-1", memory_bytes=1, cores=(0,))
member = Member(name="m", model=ModelSource(uri="file:///m", format=sys.argv[2]))
specs = [TensorSpec(name=name, datatype="FP32", shape=shape) for name, shape in (("boxes", (3, 5)), ("kept", (3,)))]
model = load(member, Path(sys.argv[1]), (specs[0],), (specs[1],), device)
boxes = np.array([[0, 0, 10, 10, 0.9], [1, 1, 10, 10, 0.8], [20, 20, 30, 30, 0.7]], np.float32)
print(model.predict([np.stack([boxes, boxes[::-1]])])[0].tolist())
"""


@pytest.mark.parametrize("model_format", [SCRIPT, pytest.param(EXPORT, marks=pytest.mark.slow)])
@pytest.mark.extended
def test_torchvision_operators_are_loaded_on_demand(tmp_path, model_format):
    import torchvision  # noqa: F401  # exports need it as well

    path = tmp_path / "m.pt2"
    if model_format is SCRIPT:
        with suppress_warnings():
            torch.jit.script(Detector()).save(str(path))
    else:
        torch.export.save(torch.export.export(Detector(), (torch.rand(1, 3, 5),)), path)
    command = [sys.executable, "-c", LOAD_DETECTOR, path, model_format]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert eval(done.stdout) == [[1, 0, 1], [1, 0, 1]]


# Datatypes and axes


class Image(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(3, 2, 3)

    def forward(self, pixels):
        return self.conv(pixels).mean((2, 3))


@pytest.mark.parametrize("model_format", [SCRIPT, EXPORT])
def test_integer_pixels_are_cast_for_torch_models(loaded, spec, tmp_path, model_format):
    module, example = Image().eval(), torch.randn(2, 3, 8, 8)
    if model_format is SCRIPT:
        with suppress_warnings():
            torch.jit.trace(module, example).save(str(tmp_path / "m"))
    else:
        program = torch.export.export(module, (example,), dynamic_shapes=({0: torch.export.Dim("n")},))
        torch.export.save(program, tmp_path / "m.pt2")
        (tmp_path / "m.pt2").rename(tmp_path / "m")
    inputs, outputs = [spec("pixels", 3, 8, 8, datatype=Datatype.UINT8)], [spec("y", 2)]
    model = loaded(tmp_path / "m", inputs, outputs, model_format)
    warm_up("m", model, inputs, outputs, 4)
    pixels = np.random.default_rng(0).integers(0, 256, (3, 3, 8, 8), np.uint8)
    expected = module(torch.from_numpy(pixels).float()).detach()
    np.testing.assert_allclose(model.predict([pixels])[0], expected, rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize(("model_has", "manifest_has"), [((), (1,)), ((1,), ()), ((1, 4), (4,)), ((4,), (4, 1))])
def test_unit_axes_are_dropped_and_added(loaded, spec, tmp_path, model_has, manifest_has):
    nodes = [helper.make_node("Identity", ["x"], ["y"])]
    path = graph(tmp_path / "m.onnx", nodes, [("x", ["n", *model_has])], [("y", ["n", *model_has])])
    model = loaded(path, [spec("x", *manifest_has)], [spec("y", *manifest_has)], ONNX)
    x = rows(3, *manifest_has)
    assert np.array_equal(model.predict([x])[0], x)


def test_external_data_is_fetched_and_evicted_with_model(loaded, spec, split, tmp_path):
    class Quiet(http.server.SimpleHTTPRequestHandler):
        def log_message(self, *_):
            pass

    handler = functools.partial(Quiet, directory=str(split.parent))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}/{split.name}"
        found = fetch(ModelSource(uri=address, format=ONNX), tmp_path)
        server.shutdown()
    assert found.sha256 == fetch(ModelSource(uri=split.as_uri(), format=ONNX), tmp_path).sha256
    pinned = ModelSource(uri=address, format=ONNX, sha256=found.sha256)
    again = fetch(pinned, tmp_path)  # from the cache: the server is gone
    (answer,) = loaded(again.path, [spec("x", 4)], [spec("y", 3)], ONNX).predict([rows(3, 4)])
    (expected,) = loaded(split, [spec("x", 4)], [spec("y", 3)], ONNX).predict([rows(3, 4)])
    assert np.array_equal(answer, expected)
    found.lease.close()
    again.lease.close()
    assert trim_cache(tmp_path, 0) == 0
    assert not [path for path in tmp_path.rglob("*") if path.name == "side.bin"]
