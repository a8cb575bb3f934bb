"""Code that computes in FP32 instead of 16 bits still reads files that hold 16 bits."""

import pytest
import safetensors.torch
import torch

from ensemble_runtime.models.devices.placement import Placement, apply_placement


def load_buffer(path):
    return {"weight": torch.frombuffer(bytearray(path.read_bytes()), dtype=torch.float16)}


@pytest.mark.parametrize(
    ("save", "load"),
    [
        (torch.save, torch.load),
        (safetensors.torch.save_file, safetensors.torch.load_file),
        (lambda weights, path: path.write_bytes(weights["weight"].numpy().tobytes()), load_buffer),
    ],
)
def test_checkpoint_keeps_its_values(tmp_path, save, load):
    save({"weight": torch.tensor([1.5, -2.0, 3.0, 4.0]).half()}, tmp_path / "weights")
    with apply_placement(Placement("cpu", widens_halves=True)):
        assert load(tmp_path / "weights")["weight"].tolist() == [1.5, -2.0, 3.0, 4.0]
