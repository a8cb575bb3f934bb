"""Runtime configurations that place the benchmark ensembles on the local CPU."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness.common import cores
from benchmarks.harness.models import CLASSES_OUTPUT, member
from ensemble_runtime.config import Cell, Device, DeviceKind, Hosting, RuntimeConfig, Serving, TensorSpec

ON_CORES = (Hosting.PER_CELL, Hosting.PER_DEVICE)
"""The hosting modes that behave differently on CPU."""
BATCH = 64
"""Batch limit of the small members."""


def core_device(core: int) -> Device:
    """Return a single-core CPU device."""
    return Device(name=f"core-{core}", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=2**32, cores=(core,))


def dealt_out(name: str, paths: Sequence[Path], spec: TensorSpec, hosting: Hosting) -> RuntimeConfig:
    """Place one cell per member, round-robin over the cores."""
    devices = [core_device(core) for core in cores()]
    cells = [
        Cell(device=devices[i % len(devices)].name, member=path.stem, batch_size=BATCH) for i, path in enumerate(paths)
    ]
    return _configuration(name, paths, spec, hosting, devices, cells)


def on_one_core(name: str, paths: Sequence[Path], spec: TensorSpec) -> RuntimeConfig:
    """Place all members in one process on the last core."""
    device = core_device(cores()[-1])
    cells = [Cell(device=device.name, member=path.stem, batch_size=BATCH) for path in paths]
    return _configuration(name, paths, spec, Hosting.PER_DEVICE, [device], cells)


def everywhere(
    name: str, paths: Sequence[Path], spec: TensorSpec, hosting: Hosting, batches: Sequence[int]
) -> RuntimeConfig:
    """Place every member on every core, so that no core idles; `batches` has one size per member."""
    devices = [core_device(core) for core in cores()]
    cells = [
        Cell(device=device.name, member=path.stem, batch_size=batch)
        for device in devices
        for path, batch in zip(paths, batches, strict=True)
    ]
    return _configuration(name, paths, spec, hosting, devices, cells)


def _configuration(
    name: str,
    paths: Sequence[Path],
    spec: TensorSpec,
    hosting: Hosting,
    devices: Sequence[Device],
    cells: Sequence[Cell],
) -> RuntimeConfig:
    return RuntimeConfig(
        name=name,
        members=tuple(member(path) for path in paths),
        inputs=(spec,),
        outputs=(CLASSES_OUTPUT,),
        devices=tuple(devices),
        cells=tuple(cells),
        serving=Serving(hosting=hosting),
    )
