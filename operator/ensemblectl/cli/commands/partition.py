"""`ensemblectl partition`, which shows how a model would be split across two devices."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ensemblectl.cli.options import OutputOption, html_option, parse_shapes, shape_option
from ensemblectl.cli.output import OutputFormat, emit, save_html

if TYPE_CHECKING:
    from ensemble_runtime.commands.messages.partition import PartitionReport


class PartitionGoal(StrEnum):
    """Mirror of `config.PartitionObjective`, which is too slow to import for `--help`."""

    LATENCY = "Latency"
    MEMORY = "Memory"


def partition(
    file: Annotated[Path, typer.Argument(metavar="FILE.onnx", help="The model.")],
    objective: Annotated[
        PartitionGoal,
        typer.Option(case_sensitive=False, help="Minimize latency, or memory on the first device within --latency-ms."),
    ] = PartitionGoal.LATENCY,
    latency_ms: Annotated[
        float | None, typer.Option("--latency-ms", min=0.001, help="Latency limit of a batch; required by Memory.")
    ] = None,
    devices: Annotated[
        str,
        typer.Option(
            metavar="A,B", help="Two devices: gpu, cpu, or names such as cpu0; list the one with less memory first."
        ),
    ] = "cpu,cpu",
    simulated_gpu: Annotated[
        str | None,
        typer.Option(
            "--simulated-gpu",
            metavar="COSTS",
            help="Simulate a GPU as the first device, e.g. speedup=8,LSTM=3,launchUs=8,latencyUs=15,gibPerSecond=12: "
            "the speedup over one core, overall and by operator type, and the cost of launches and copies.",
        ),
    ] = None,
    rows: Annotated[int, typer.Option("--rows", "--batch-size", min=1, max=65_536, help="Batch size.")] = 1,
    shape: Annotated[
        list[str] | None,
        shape_option("An input's shape with the batch axis, if the model has variable dimensions.", "--batch-shape"),
    ] = None,
    html: Annotated[Path | None, html_option("schedule")] = None,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Show how one recurrent ONNX model would be partitioned across two devices.

    Profiles every operator on both devices, splits recurrent layers into pipelined chunks of time steps, and schedules
    them. Also shows each single-device baseline, and the trade-off between latency and memory on the first device.

    [bold]Examples[/]

        ensemblectl partition model.onnx

        ensemblectl partition model.onnx --objective memory --latency-ms 20 --simulated-gpu speedup=4

        ensemblectl partition model.onnx --devices gpu,cpu --shape x=1,64,256 --html partition.html
    """
    from ensemble_runtime.config import Partition, PartitionObjective
    from ensemblectl.checking.partition.run import partition_model

    if objective is PartitionGoal.MEMORY and latency_ms is None:
        raise typer.BadParameter("objective Memory needs --latency-ms", param_hint="--objective")
    names = devices.split(",")
    if len(names) != 2:
        raise typer.BadParameter(f"got '{devices}', expected two, e.g. gpu,cpu", param_hint="--devices")
    target = Partition(objective=PartitionObjective[objective.name], latency_ms=latency_ms)
    shapes = parse_shapes(shape or [])
    report = partition_model(file, target, names, simulated=simulated_gpu, rows=rows, shapes=shapes)
    show_partition(file, report, html, output)


def show_partition(file: Path, report: PartitionReport, html: Path | None, output: OutputFormat) -> None:
    """Print the schedule that `partition_model` finds."""
    from ensemblectl.checking.partition.rendering import render_partition, render_partition_html

    if html is not None:
        save_html(html, render_partition_html(file.name, report))
    emit(output, report, lambda: render_partition(file.name, report))
