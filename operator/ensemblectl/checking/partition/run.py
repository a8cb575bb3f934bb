"""Measures how one model would be partitioned across two devices of this machine."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.runtime_config import to_runtime_device
from ensemble_runtime.commands.base import parse_request
from ensemble_runtime.commands.messages.partition import PartitionReport
from ensemble_runtime.commands.messages.profiling import PartitionRequest
from ensemble_runtime.commands.table import PARTITION
from ensemble_runtime.config import DeviceKind, Member, ModelFormat, ModelSource, Partition
from ensemble_runtime.errors import DeviceUnavailableError, ManifestError, ModelUnavailableError
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.running.local.devices import discover_local_devices
from ensemblectl.util.messages import note_if_no_tty, progress

_SIMULATED_GPU = Device("gpu", "local", DeviceKind.SIMULATED, "simulated-gpu", 16 * 2**30)


def partition_model(
    file: Path,
    partition: Partition,
    devices: Sequence[str],
    *,
    simulated: str | None,
    rows: int,
    shapes: Mapping[str, tuple[int, ...]],
) -> PartitionReport:
    """Profile a model on two devices, assign its operators to them, and return a report on the schedule.

    Args:
        devices: Two local device names; ``gpu`` and ``cpu`` select the next unused device of that kind.
        simulated: Cost model of a simulated GPU, such as ``speedup=8,latencyUs=15``.

    Raises:
        EnsembleError: The model or a device is unusable, or no schedule meets the latency target.
    """
    if not file.is_file():
        raise ModelUnavailableError(f"{file}: no such file")
    source = ModelSource(uri=file.resolve().as_uri(), format=ModelFormat.ONNX)
    available = discover_local_devices(1)
    first = _find_device(available, devices[0]) if simulated is None else _SIMULATED_GPU
    second = _find_device(available, devices[1], taken=first.name if simulated is None else None)
    request = {
        "member": Member(name="model", model=source, partition=partition),
        "batchSizes": [rows],
        "shapes": shapes,
        "devices": [to_runtime_device(device) for device in (first, second)],
        "simulated": None if simulated is None else _parse_simulated_costs(simulated),
    }
    note_if_no_tty("measuring operators, then searching for a schedule")
    reports = []
    with progress() as bar:
        task = bar.add_task("partitioning", total=None, detail="measuring operators")
        for record in run_runtime_command(PARTITION, parse_request(PartitionRequest, request)):
            if "measured" not in record:
                reports.append(record)
                continue
            is_done = record["measured"] == record["of"]
            bar.update(task, completed=record["measured"], total=record["of"] + 1)
            bar.update(task, detail="searching for a schedule and timing it" if is_done else "measuring operators")
    return reports[-1]


def _find_device(devices: Sequence[Device], name: str, taken: str | None = None) -> Device:
    """Return the device with this name, or the first unused device of this kind."""
    for device in devices:
        if device.name == name or (device.kind.value.lower() == name and device.name != taken):
            return device
    raise DeviceUnavailableError(
        f"there is no{' further' if taken else ''} device '{name}' here; expected gpu, cpu, or one of "
        f"{', '.join(device.name for device in devices)}"
    )


def _parse_simulated_costs(text: str) -> dict[str, Any]:
    """Parse `speedup=8,LSTM=2,latencyUs=15`; an operator type as key sets that operator's speed-up."""
    costs: dict[str, Any] = {}
    for part in filter(None, text.split(",")):
        name, _, value = part.partition("=")
        try:
            number = float(value)
        except ValueError:
            number = math.nan
        if not (number >= 0 if name in ("launchUs", "latencyUs") else number > 0):
            raise ManifestError(f"--simulated-gpu: got '{part}', expected e.g. speedup=8,LSTM=3,latencyUs=15")
        if name in ("speedup", "launchUs", "latencyUs", "gibPerSecond"):
            costs[name] = number
        else:
            costs.setdefault("speedups", {})[name] = number
    return costs
