"""`ensemblectl bench`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rich.console import Group, RenderableType

from ensemble_runtime.util.formatting import format_number
from ensemblectl.cli.output import OutputFormat, emit
from ensemblectl.clients.gateway.load_generator import Load
from ensemblectl.clients.gateway.server import ServedModel, resolve_server
from ensemblectl.running.local.benchmark import benchmark_server
from ensemblectl.util.messages import format_duration
from ensemblectl.util.reports.terminal import titled_table


def run_bench(
    address: str, port: int, *, connections: int, rows: int, seconds: float, data: Path | None, output: OutputFormat
) -> None:
    """Run a load test against a server, and print throughput and latency.

    Raises:
        EnsembleError: The server is unreachable or returned an error.
    """
    server = resolve_server(address, port)
    document = benchmark_server(server, Load(connections, rows, seconds), data)
    emit(output, document, lambda: _render(server, document))


def _render(server: ServedModel, result: Mapping[str, Any]) -> RenderableType:
    rows = [
        ["requests/s", format_number(result["requestsPerSecond"])],
        ["rows/s", format_number(result["rowsPerSecond"])],
        *([f"{name} latency", format_duration(ms / 1000)] for name, ms in result["latencyMs"].items()),
        ["requests", format_number(result["requests"])],
    ]
    if result["refused"]:
        rows.append(["rejected (503) and retried", format_number(result["refused"])])
    if predicted := server.predicted_rows_per_second:
        share = f"{result['rowsPerSecond'] / predicted:.0%} of {format_number(predicted)} rows/s"
        rows.append(["share of predicted throughput", share])
    if "membersPerRow" in result:
        planned = f", planned {server.predicted_members_per_row:.2f}" if server.predicted_members_per_row else ""
        rows.append(["members per row", f"{result['membersPerRow']:.2f}{planned}"])
    table = titled_table(f"Load test of '{server.model}'", ["", ""], rows)
    in_flight = result["connections"] * result["rowsPerRequest"]
    caveat = (
        f"The predicted throughput assumes full batches, but only {in_flight} row(s) were in flight. "
        "Increase --rows to approach it."
    )
    return Group(table, caveat) if predicted else table
