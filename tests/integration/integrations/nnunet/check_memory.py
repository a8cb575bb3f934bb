"""A scan's estimate bounds its measured memory. `test_scan_memory.py` runs this in nnU-Net's environment."""

from __future__ import annotations

import gc
from pathlib import Path

import numpy as np
import pytest
import SimpleITK

from ensemble_runtime.models.devices.resources import (
    read_process_memory,
    reset_peak_memory,
    retain_freed_memory,
    trim_heap,
)
from support.nnunet.chains import load_scan_chain, read_item, segment
from support.nnunet.untrained import Untrained
from support.nnunet.volumes import draw_scan

SIZE = (96, 192, 192)
PATCH = (32, 64, 64)
THICK = (4.0, 1.0, 1.0)
ALL_OUTPUTS = "mask probabilities uncertainty"


@pytest.mark.parametrize(
    ("model", "spacing", "outputs"),
    [
        pytest.param(Untrained(PATCH, classes=14), (1.0, 1.0, 1.0), "mask", id="many classes"),
        pytest.param(Untrained(PATCH, classes=14), (1.0, 1.0, 1.0), ALL_OUTPUTS, id="all outputs"),
        pytest.param(Untrained(PATCH, classes=2), (1.05, 0.95, 1.0), "mask", id="resampled"),
        pytest.param(Untrained(PATCH, classes=2, channels=4), (0.95, 1.0, 1.0), "mask", id="many channels"),
        pytest.param(Untrained(PATCH, THICK, classes=14), (4.1, 1.0, 1.0), "mask", id="thick slices"),
    ],
)
def check_estimate_bounds_the_peak(model: Untrained, spacing: tuple[float, ...], outputs: str, tmp_path: Path) -> None:
    retain_freed_memory()  # as in a server
    image = SimpleITK.GetImageFromArray(draw_scan(SIZE, 20, seed=0))
    image.SetSpacing(spacing[::-1])
    SimpleITK.WriteImage(image, str(tmp_path / "scan.nii"))
    chain = load_scan_chain(model, tmp_path, has_postprocessing=True)
    item = read_item(chain, *[tmp_path / "scan.nii"] * model.channels)
    wanted = frozenset(outputs.split())
    estimate = chain.estimate_memory(item, wanted)

    trim_heap()
    gc.freeze()  # as in a transform worker
    reset_peak_memory()
    before = read_process_memory()["VmRSS"]
    segment(chain, item, wanted)
    peak = read_process_memory()["VmHWM"] - before

    print(f"{peak >> 20} of {estimate >> 20} MiB, {peak / np.prod(SIZE):.0f} bytes for each voxel")
    assert estimate / 3 < peak <= estimate
