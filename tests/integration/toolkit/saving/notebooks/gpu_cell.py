"""Loads the eager members that `gpu.py` has saved as a cell does, on both devices, and its function as a worker."""

import zipfile
from functools import partial
from pathlib import Path

import numpy as np
import torch

from ensemble_runtime.models.backends.python import LoadContext, instantiate_class
from ensemble_runtime.models.devices.placement import apply_placement
from ensemble_runtime.programs.functions.pickled.archive import read_archive

ROWS = np.random.default_rng(0).normal(size=(5, 4)).astype(np.float32)


def load(device, precision, member_class, folder):
    member = member_class()
    member.load(LoadContext(folder, device, 1, precision))
    return member


def count_allocations():
    return torch.cuda.memory_stats().get("allocation.all.allocated", 0)


def predict(name, device, precision, folder="saved"):
    before = count_allocations()
    member = instantiate_class(
        Path(f"{folder}/members/{name}.zip"), "SavedTorchMember", partial(load, device, precision)
    )
    has_weights_on_gpu = count_allocations() > before
    (output,) = member.predict(dict.fromkeys(member.inputs, ROWS)).values()
    has_used_gpu = count_allocations() > before
    assert has_weights_on_gpu == has_used_gpu == (device != "cpu"), name
    return output


(prepare,) = read_archive(zipfile.Path("saved/functions.zip"), threads=1)[1]["preprocess"]
with apply_placement():
    assert prepare({"x": ROWS[0]}).is_cpu
assert count_allocations() == 0


def assert_rounds(name, precision, folder="saved"):
    difference = abs(predict(name, "cuda:0", precision, folder) - predict(name, "cpu", precision, folder)).max()
    assert 1e-6 < difference < 1e-2, (name, precision, difference)


for name in ("sorting", "from-cpu", "callable", "wrappers"):
    expected = predict(name, "cpu", "FP32")
    for precision in ("FP32Strict", "FP32"):  # by default, torch has no TF32 in matrix products
        np.testing.assert_allclose(predict(name, "cuda:0", precision), expected, atol=1e-6, err_msg=name)
    assert_rounds(name, "FP16")
assert_rounds("wrappers", "FP32", "tf32")
np.testing.assert_allclose(predict("wrappers", "cuda:0", "FP32Strict", "tf32"), expected, atol=1e-6)
assert_rounds("autocast", "BF16")
