"""Discovery, binding and loading on a GPU, with outputs compared against CPU."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.commands.messages.profiling import ProfileRequest
from ensemble_runtime.commands.profiling.profiler import profile
from ensemble_runtime.config import (
    Datatype,
    Device,
    DeviceKind,
    Member,
    ModelFormat,
    ModelSource,
    Precision,
    TensorSpec,
)
from ensemble_runtime.errors import DeviceUnavailableError, OutOfMemoryError
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.devices import nvidia
from ensemble_runtime.models.devices.discovery import discover
from ensemble_runtime.models.members.loader import load_member


def test_gpu_is_discovered(gpu: Device) -> None:
    (found, *_others) = nvidia.gpus()
    assert found.uuid == gpu.uuid and found.uuid.startswith(("GPU-", "MIG-"))
    assert found.product.startswith("NVIDIA-") and " " not in found.product
    assert found.free_bytes > 2**30
    names = [device.name for device in discover() if device.kind is DeviceKind.GPU]
    assert names[0] == "gpu0"
    assert os.environ["CUDA_VISIBLE_DEVICES"] == found.uuid


def convolutional(folder: Path, *, half: bool = False) -> Path:
    kind, dtype = (TensorProto.FLOAT16, np.float16) if half else (TensorProto.FLOAT, np.float32)
    rng = np.random.default_rng(0)
    shapes = {"a": (16, 3, 3, 3), "b": (32, 16, 3, 3), "c": (32 * 8 * 8, 10)}
    weights = [
        numpy_helper.from_array(rng.normal(size=shape, scale=0.1).astype(dtype), name) for name, shape in shapes.items()
    ]
    nodes = [
        helper.make_node("Conv", ["x", "a"], ["p"], pads=[1, 1, 1, 1], strides=[2, 2]),
        helper.make_node("Relu", ["p"], ["q"]),
        helper.make_node("Conv", ["q", "b"], ["r"], pads=[1, 1, 1, 1], strides=[2, 2]),
        helper.make_node("Relu", ["r"], ["s"]),
        helper.make_node("Flatten", ["s"], ["t"]),
        helper.make_node("MatMul", ["t", "c"], ["u"]),
        helper.make_node("Softmax", ["u"], ["y"]),
    ]
    graph = helper.make_graph(
        nodes,
        "convolutional",
        [helper.make_tensor_value_info("x", kind, ["rows", 3, 32, 32])],
        [helper.make_tensor_value_info("y", kind, ["rows", 10])],
        weights,
    )
    path = folder / "convolutional.onnx"
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), str(path))
    return path


@pytest.mark.parametrize("half", [False, True])
def test_onnx_outputs_match_cpu(gpu: Device, core: Device, tmp_path: Path, half: bool) -> None:
    path = convolutional(tmp_path, half=half)
    datatype = Datatype.FP16 if half else Datatype.FP32
    source = ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX)
    member = Member(name="m", model=source, precision=Precision.FP16 if half else Precision.FP32_STRICT)
    x = TensorSpec(name="x", datatype=datatype, shape=(3, 32, 32))
    y = TensorSpec(name="y", datatype=datatype, shape=(10,))
    on_gpu, on_cpu = (load_member(member, path, (x,), (y,), device) for device in (gpu, core))
    tolerance = 2e-2 if half else 1e-5
    for rows in (1, 7, 32):
        batch = np.random.default_rng(rows).random((rows, 3, 32, 32)).astype(np.float16 if half else np.float32)
        (found,), (expected,) = on_gpu.predict([batch]), on_cpu.predict([batch])
        np.testing.assert_allclose(found, expected, rtol=tolerance, atol=tolerance)


def test_recurrent_outputs_match_cpu(gpu: Device, core: Device, case: Callable[..., Any]) -> None:
    for kind in ("LSTM", "GRU"):
        member, path, inputs, outputs = case(kind)
        on_gpu, on_cpu = (OnnxModel(member, path, inputs, outputs, device) for device in (gpu, core))
        for rows in (1, 5):
            batch = np.random.default_rng(rows).normal(size=(rows, *inputs[0].shape)).astype(np.float32)
            # cuDNN uses TF32 here regardless: a GRU with five rows differed by 5e-4 on an H200.
            np.testing.assert_allclose(on_gpu.predict([batch])[0], on_cpu.predict([batch])[0], rtol=2e-3, atol=2e-3)


def test_exceeding_the_memory_limit_raises_out_of_memory(gpu: Device, case: Callable[..., Any]) -> None:
    """A cell's share of the GPU is enforced as a limit."""
    member, path, inputs, outputs = case(hidden=512)
    small = gpu.model_copy(update={"memory_bytes": 2**20})
    with pytest.raises(OutOfMemoryError, match="memory"):
        load_member(member, path, inputs, outputs, small)


def test_unknown_gpu_error_lists_available_gpus(gpu: Device) -> None:
    with pytest.raises(DeviceUnavailableError, match=str(gpu.uuid)):
        nvidia.find_gpu("GPU-00000000-0000-0000-0000-000000000000")


def profile_sizes(case: Any, gpu: Device, folder: Path, *, quick: bool) -> dict[int, Any]:
    """Return the final record of each batch size."""
    member, _, inputs, outputs = case
    request = ProfileRequest(
        members=(member,), inputs=inputs, outputs=outputs, devices=(gpu,), batch_sizes=(1, 8, 64), quick=quick
    )
    return {record["batchSize"]: record for record in profile(request, folder / "cache") if "seconds" in record}


def test_a_member_is_profiled(gpu: Device, case: Callable[..., Any], tmp_path: Path) -> None:
    records = profile_sizes(case(hidden=256), gpu, tmp_path, quick=False)
    assert sorted(records) == [1, 8, 64]
    assert all(0 < record["seconds"] < 1 for record in records.values())
    assert records[64]["seconds"] < 64 * records[1]["seconds"]


@pytest.mark.usefixtures("nvml_pid")
@pytest.mark.parametrize("quick", [False, True], ids=["full", "quick"])
def test_profile_has_the_memory_of_its_process(
    gpu: Device, case: Callable[..., Any], tmp_path: Path, quick: bool
) -> None:
    records = profile_sizes(case(hidden=256), gpu, tmp_path, quick=quick)
    assert records
    weights = 2 * 4 * (8 * 256 * 256 + 8 * 256)
    for record in records.values():
        assert weights < record["memoryBytes"] < 4 * 2**30, "the context counts"
        assert 2**26 < record["contextBytes"] < record["memoryBytes"]


TORCH = """
import sys
from pathlib import Path
from ensemble_runtime.config import Datatype, Device, DeviceKind, Member, ModelFormat, ModelSource, TensorSpec
from ensemble_runtime.models.devices.binding import bind
path, uuid = Path(sys.argv[1]), sys.argv[2]
gpu = Device(name="gpu0", kind=DeviceKind.GPU, type="gpu", memory_bytes=2**33, uuid=uuid)
core = Device(name="cpu0", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=2**33, cores=(0,))
print(bind(gpu))
import numpy as np
import torch
from ensemble_runtime.models.members.loader import load_member as load
torch.manual_seed(0)
layers = torch.nn.Conv2d(3, 8, 3), torch.nn.ReLU(), torch.nn.Flatten(), torch.nn.Linear(8 * 30 * 30, 5)
net = torch.nn.Sequential(*layers).eval()
example = torch.rand(2, 3, 32, 32)
if path.suffix == ".pt":
    torch.jit.trace(net, example).save(str(path))
    kind = ModelFormat.TORCH_SCRIPT
else:
    rows = torch.export.Dim("rows", min=1, max=64)
    torch.export.save(torch.export.export(net, (example,), dynamic_shapes=({0: rows},)), path)
    kind = ModelFormat.TORCH_EXPORT
source = ModelSource(uri=path.as_uri(), format=kind)
plain, strict = (Member(name="m", model=source, precision=precision) for precision in ("FP32", "FP32Strict"))
x = TensorSpec(name="x", datatype=Datatype.FP32, shape=(3, 32, 32))
y = TensorSpec(name="y", datatype=Datatype.FP32, shape=(5,))
quick, exact, right = (
    load(member, path, (x,), (y,), device) for member, device in ((plain, gpu), (strict, gpu), (strict, core))
)
for rows in (1, 7):
    batch = np.random.default_rng(rows).random((rows, 3, 32, 32)).astype(np.float32)
    np.testing.assert_allclose(exact.predict([batch])[0], right.predict([batch])[0], rtol=1e-4, atol=1e-5)
    np.testing.assert_allclose(quick.predict([batch])[0], right.predict([batch])[0], rtol=1e-2, atol=1e-2)
assert torch.cuda.memory_allocated() > 8 * 30 * 30 * 5 * 4
"""


@pytest.mark.parametrize("suffix", [".pt", ".pt2"])
def test_torch_member_outputs_match_cpu(gpu: Device, tmp_path: Path, suffix: str) -> None:
    """This runs in a subprocess, which must be bound before it imports torch."""
    pytest.importorskip("torch")
    command = [sys.executable, "-c", TORCH, str(tmp_path / f"net{suffix}"), str(gpu.uuid)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=110)
    assert done.returncode == 0, done.stderr[-3000:]
    assert str(gpu.uuid) in done.stdout


TF32 = """
import json, sys
from pathlib import Path
from ensemble_runtime.config import Device, DeviceKind, Member, ModelFormat, ModelSource, TensorSpec
from ensemble_runtime.models.devices.binding import bind
folder, uuid = Path(sys.argv[1]), sys.argv[2]
gpu = Device(name="gpu0", kind=DeviceKind.GPU, type="gpu", memory_bytes=2**33, uuid=uuid)
bind(gpu)
import numpy as np, onnx, torch
from onnx import TensorProto, helper, numpy_helper
from ensemble_runtime.models.members.loader import load_member as load
rng = np.random.default_rng(0)
weights, batch = (rng.normal(size=shape).astype(np.float32) for shape in ((1024, 512), (64, 1024)))
net = torch.nn.Linear(1024, 512, bias=False).eval()
net.weight.data = torch.from_numpy(weights.T.copy())
torch.jit.trace(net, torch.from_numpy(batch)).save(str(folder / "m.pt"))
tensors = [helper.make_tensor_value_info(n, TensorProto.FLOAT, ["rows", k]) for n, k in (("x", 1024), ("y", 512))]
node = helper.make_node("MatMul", ["x", "w"], ["y"])
graph = helper.make_graph([node], "m", tensors[:1], tensors[1:], [numpy_helper.from_array(weights, "w")])
onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), str(folder / "m.onnx"))
x, y = (TensorSpec(name=n, datatype="FP32", shape=(k,)) for n, k in (("x", 1024), ("y", 512)))
right = batch.astype(np.float64) @ weights.astype(np.float64)
errors = {}
for name, kind in (("m.pt", ModelFormat.TORCH_SCRIPT), ("m.onnx", ModelFormat.ONNX)):
    for precision in ("FP32", "FP32Strict"):
        source = ModelSource(uri=(folder / name).as_uri(), format=kind)
        model = load(Member(name="m", model=source, precision=precision), folder / name, (x,), (y,), gpu)
        errors[f"{kind} {precision}"] = float(np.abs(model.predict([batch])[0] - right).max())
print(json.dumps([torch.cuda.get_device_capability(), errors]))
"""


def test_fp32_allows_tf32_in_both_torch_and_onnx(gpu: Device, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Dot products of 1,024 normal values have errors of a few hundredths in TF32, and below 0.001 without it."""
    pytest.importorskip("torch")
    monkeypatch.delenv("NVIDIA_TF32_OVERRIDE")
    done = subprocess.run(
        [sys.executable, "-c", TF32, str(tmp_path), str(gpu.uuid)], capture_output=True, text=True, timeout=110
    )
    assert done.returncode == 0, done.stderr[-3000:]
    (major, _), errors = json.loads(done.stdout.splitlines()[-1])
    for kind in ("TorchScript", "ONNX"):
        assert errors[f"{kind} FP32Strict"] < 1e-3, errors
        assert (errors[f"{kind} FP32"] > 2e-3) == (major >= 8), errors


ASSERTS = """
import sys
import numpy as np
from ensemble_runtime.config import Device, DeviceKind, Member, ModelFormat, ModelSource, TensorSpec
from ensemble_runtime.models.devices.binding import bind
from ensemble_runtime.models.members.validation import check_device
bind(Device(name="gpu0", kind=DeviceKind.GPU, type="gpu", memory_bytes=2**33, uuid=sys.argv[1]))
import torch
from ensemble_runtime.models.backends.torch.model import Argument, TorchSignature as Signature, TorchModel
x, y = (TensorSpec(name=name, datatype=kind, shape=(1,)) for name, kind in (("x", "INT64"), ("y", "FP32")))
table = torch.ones(4, device="cuda")
member = Member(name="m", model=ModelSource(uri="file:///none", format=ModelFormat.TORCH_SCRIPT))
signature = Signature((Argument("x"),))
model = TorchModel(lambda i: table[i], signature, member, (x,), (y,), torch.device("cuda", 0))
def fails(run):
    try:
        run()
    except Exception as error:
        return error
    sys.exit("it did not fail")
full = fails(lambda: torch.empty(2**50, device="cuda"))
check_device("m", model, (x,), (y,), full)
lost = fails(lambda: model.predict([np.array([[99]])]))
print(fails(lambda: check_device("m", model, (x,), (y,), lost)))
"""


def test_cuda_assertion_loses_the_device_but_out_of_memory_does_not(gpu: Device) -> None:
    pytest.importorskip("torch")
    command = [sys.executable, "-c", ASSERTS, str(gpu.uuid)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=110)
    assert done.stdout.startswith("member 'm' has lost its GPU: "), done.stdout + done.stderr[-3000:]
