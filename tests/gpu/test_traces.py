"""Traced models run on a device other than the one they were traced on."""

from __future__ import annotations

import warnings
from pathlib import Path

import numpy as np
import pytest

from ensemble_runtime.config import Datatype, Device, Member, ModelFormat, ModelSource, Precision, TensorSpec
from ensemble_runtime.models.devices.cuda import CudaContext
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter
from ensemble_runtime.models.engines.cuda.memory import DeviceInputs
from ensemble_runtime.models.members.loader import load_member
from support.gpu.member_checks import stream_executor

LENGTH, WIDTH, CLASSES = 5, 6, 3


def test_traced_sizes_stay_on_the_host(gpu: Device, tmp_path: Path) -> None:
    """A trace computes sizes with tensors. Reading one from the device synchronizes, which CUDA graphs forbid."""
    torch = pytest.importorskip("torch")

    class Shuffled(torch.nn.Module):
        def forward(self, x):
            rows, columns = x.shape
            return x.view(rows, 2, columns // 2).transpose(1, 2).reshape(rows, columns).exp()

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        torch.jit.trace(Shuffled(), torch.rand(4, WIDTH)).save(tmp_path / "net.pt")
    source = ModelSource(uri=(tmp_path / "net.pt").as_uri(), format=ModelFormat.TORCH_SCRIPT)
    member = Member(name="m", model=source)
    x, y = (TensorSpec(name=name, datatype=Datatype.FP32, shape=(WIDTH,)) for name in "xy")
    model = load_member(member, tmp_path / "net.pt", (x,), (y,), gpu)
    rows, outputs = (np.random.default_rng(0).random((4, WIDTH), np.float32) for _ in range(2))
    adapter = BatchAdapter("m", model, [rows], [outputs], (y,))
    executor = stream_executor(adapter, DeviceInputs(CudaContext(), [rows]), [1, 4])
    executor.begin(slice(0, 4), np.arange(4))()()
    np.testing.assert_allclose(outputs, np.exp(rows[:, [0, 3, 1, 4, 2, 5]]), rtol=1e-5)


@pytest.mark.parametrize("kind", ["LSTM", "GRU"])
@pytest.mark.parametrize("traced_on_gpu", [False, True], ids=["from a core", "from a GPU"])
def test_traced_recurrent_model_runs_on_both_devices(
    gpu: Device, core: Device, tmp_path: Path, kind: str, traced_on_gpu: bool
) -> None:
    """cuDNN warns if the weights are not in one block, and a warning in our code is an error."""
    torch = pytest.importorskip("torch")

    class Net(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer = getattr(torch.nn, kind)(WIDTH, 8, batch_first=True)
            self.head = torch.nn.Linear(8, CLASSES)

        def forward(self, x):
            return self.head(self.layer(x)[0][:, -1])

    torch.manual_seed(0)
    net, x = Net().eval(), torch.rand(4, LENGTH, WIDTH)
    with torch.no_grad(), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        expected = net(x).numpy()
        where = "cuda" if traced_on_gpu else "cpu"
        torch.jit.trace(net.to(where), x.to(where), check_trace=False).save(tmp_path / "net.pt")
    source = ModelSource(uri=(tmp_path / "net.pt").as_uri(), format=ModelFormat.TORCH_SCRIPT)
    given = TensorSpec(name="x", datatype=Datatype.FP32, shape=(LENGTH, WIDTH))
    output = TensorSpec(name="y", datatype=Datatype.FP32, shape=(CLASSES,))
    for precision, device, tolerance in (
        (Precision.FP32, gpu, 1e-2),
        (Precision.FP16, gpu, 1e-2),
        (Precision.FP32, core, 1e-5),
    ):
        model = load_member(
            Member(name="m", model=source, precision=precision), tmp_path / "net.pt", (given,), (output,), device
        )
        np.testing.assert_allclose(model.predict([x.numpy()])[0], expected, rtol=tolerance, atol=tolerance)
