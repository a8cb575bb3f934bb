"""`ensemblectl partition`."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.console import Group
from rich.text import Text

from ensemble_operator.cli.output import (
    OutputFormat,
    emit,
    format_number,
    note_if_no_tty,
    progress,
    save_html,
    titled_table,
)
from ensemble_operator.cli.reports.partition import format_gap, render_gantt, render_partition_html
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.local import discover_local_devices
from ensemble_operator.inventory.runtime_command import run_runtime_command
from ensemble_operator.manifests.runtime_config import to_runtime_device
from ensemble_operator.profiles.table import MIB
from ensemble_runtime.config import DeviceKind, Member, ModelFormat, ModelSource, Partition
from ensemble_runtime.errors import DeviceUnavailableError, ManifestError, ModelUnavailableError


@dataclass(frozen=True)
class PartitionOptions:
    """The model, devices and objective of a partitioning run."""

    file: Path
    partition: Partition
    devices: tuple[str, str]
    """Two local device names; ``gpu`` and ``cpu`` select the next unused device of that kind."""
    simulated: str | None
    """Cost model of a simulated GPU, such as ``speedup=8,latencyUs=15``."""
    rows: int
    shapes: Mapping[str, tuple[int, ...]]


def show_partition(options: PartitionOptions, *, html: Path | None, output: OutputFormat) -> None:
    """Profile a model on two devices, assign its operators to them, and print the schedule.

    Raises:
        EnsembleError: The model or a device is unusable, or no schedule meets the latency target.
    """
    request = _build_request(options)
    note_if_no_tty("measuring operators, then searching for a schedule")
    report: dict[str, Any] = {}
    with progress() as bar:
        task = bar.add_task("partitioning", total=None, detail="measuring operators")
        for record in run_runtime_command("partition", document=request):
            if "measured" not in record:
                report = record
                continue
            is_done = record["measured"] == record["of"]
            bar.update(task, completed=record["measured"], total=record["of"] + 1)
            bar.update(task, detail="searching for a schedule and timing it" if is_done else "measuring operators")
    if html is not None:
        save_html(html, render_partition_html(options.file.name, report))
    emit(output, report, lambda: _render(options.file.name, report))


def _build_request(options: PartitionOptions) -> dict[str, Any]:
    if not options.file.is_file():
        raise ModelUnavailableError(f"{options.file}: no such file")
    source = ModelSource(uri=options.file.resolve().as_uri(), format=ModelFormat.ONNX)
    member = Member(name="model", model=source, partition=options.partition)
    devices = [
        device.model_dump(mode="json", by_alias=True) for device in map(to_runtime_device, _select_devices(options))
    ]
    return {
        "member": member.model_dump(mode="json", by_alias=True),
        "batchSizes": [options.rows],
        "shapes": options.shapes,
        "devices": devices,
        "simulated": None if options.simulated is None else _parse_simulated_costs(options.simulated),
    }


def _select_devices(options: PartitionOptions) -> tuple[Device, Device]:
    available = discover_local_devices(1)
    if options.simulated is not None:
        memory = 16 * 2**30
        return Device("gpu", "local", DeviceKind.SIMULATED, "simulated-gpu", memory), _find_device(
            available, options.devices[1], ()
        )
    first = _find_device(available, options.devices[0], ())
    return first, _find_device(available, options.devices[1], (first.name,))


def _find_device(devices: Sequence[Device], name: str, taken: Sequence[str]) -> Device:
    """Return the device with this name, or the first unused device of this kind."""
    for device in devices:
        if device.name == name or (device.kind.value.lower() == name and device.name not in taken):
            return device
    raise DeviceUnavailableError(
        f"there is no{'' if not taken else ' further'} device '{name}' here; expected gpu, cpu, or one of "
        f"{', '.join(device.name for device in devices)}"
    )


def _parse_simulated_costs(text: str) -> dict[str, Any]:
    """Parse `speedup=8,LSTM=2,latencyUs=15`; an operator type as key sets that operator's speed-up."""
    costs: dict[str, Any] = {}
    for part in filter(None, text.split(",")):
        name, equals, value = part.partition("=")
        try:
            number = float(value)
        except ValueError:
            number = 0.0
        if not equals or number < 0:
            raise ManifestError(f"--simulated-gpu: got '{part}', expected e.g. speedup=8,LSTM=3,latencyUs=15")
        if name in ("speedup", "launchUs", "latencyUs", "gibPerSecond"):
            costs[name] = number
        else:
            costs.setdefault("speedups", {})[name] = number
    return costs


def _render(name: str, report: Mapping[str, Any]) -> Any:

    devices = [f"{device['name']} ({device['type']})" for device in report["devices"]]
    rows = [
        _schedule_row(f"all on {device}", base)
        for device, base in zip(devices, report["baselines"], strict=True)
        if base is not None
    ]
    rows.append(_schedule_row("chosen", report["choice"]))
    remarks = _describe_speedups(report)
    if "gap" in report:
        remarks.append(format_gap(report["gap"]))
    columns = ["schedule", "time steps per chunk", "ms", f"MiB on {devices[0]}", f"MiB on {devices[1]}"]
    curve = [
        [format_number(point["makespanMs"]), format_number(point["scarceBytes"] / MIB)] for point in report["curve"]
    ]
    parts = [
        titled_table(f"{name}, {report['objective']}, {report['batchSize']} row(s)", columns, rows, left=2),
        Text("; ".join(remarks)),
        Text(),
        render_gantt(report),
        titled_table(f"Memory on {devices[0]} against latency", ["ms", "MiB"], curve, left=0),
    ]
    if report["simulated"]:
        parts.append(Text(f"{devices[0]} is simulated: its costs are configured, not measured."))
    return Group(*parts)


def _describe_speedups(report: Mapping[str, Any]) -> list[str]:
    """Compare the schedule with the faster single device, if either can run the whole model."""
    best = min((base["makespanMs"] for base in report["baselines"] if base is not None), default=None)
    first, second = (device["type"] for device in report["devices"])
    max_speedup = 2 if first == second else math.inf  # operators timed in isolation can be slower

    def speedup(milliseconds: float) -> str:
        return "" if best is None else f"{min(max_speedup, best / milliseconds):.2f}x"

    def suffix(milliseconds: float) -> str:
        return "" if best is None else f", {speedup(milliseconds)}"

    remarks = ["the model fits on neither device alone"]
    if best is not None:
        remarks = [f"{speedup(report['choice']['makespanMs'])} of the faster device alone"]
    if "measuredMs" in report:
        remarks.append(
            f"measured with this schedule: {format_number(report['measuredMs'])} ms{suffix(report['measuredMs'])}"
        )
    if "threadsMs" in report:
        remarks.append(f"unpartitioned, on both: {format_number(report['threadsMs'])} ms{suffix(report['threadsMs'])}")
    return remarks


def _schedule_row(title: str, point: Mapping[str, Any]) -> list[str]:
    steps = {None: "not split", 0: "split by direction"}.get(point["timeSteps"], str(point["timeSteps"]))
    sizes = (point["makespanMs"], point["scarceBytes"] / MIB, point["otherBytes"] / MIB)
    return [title, steps, *map(format_number, sizes)]
