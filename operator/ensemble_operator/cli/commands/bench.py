"""`ensemblectl bench`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rich.console import Group, RenderableType

from ensemble_operator.cli.output import OutputFormat, emit
from ensemble_operator.client.load_generator import Load, generate_load
from ensemble_operator.client.server import ServedModel, cascade_counts, resolve_server
from ensemble_operator.messages import format_names, format_number, note, progress
from ensemble_operator.reports.terminal import titled_table
from ensemble_runtime.errors import DataError


def run_bench(address: str, port: int, *, connections: int, rows: int, seconds: float, output: OutputFormat) -> None:
    """Run a load test against a server, and print throughput and latency.

    Raises:
        EnsembleError: The server is unreachable or returned an error.
    """
    server = resolve_server(address, port)
    if rows > server.max_rows:
        raise DataError(f"--rows: got {rows}, expected at most {server.max_rows}, the server's limit for one request")
    before = cascade_counts(server)
    with progress() as bar:
        task = bar.add_task("loading", total=1, detail=f"{connections} connections, {rows} row(s) per request")
        load = Load(connections, rows, seconds)
        result = generate_load(server, load, lambda share: bar.update(task, completed=share))
    cascade_rows, member_rows = (now - earlier for now, earlier in zip(cascade_counts(server), before, strict=True))
    if result.unknown_categories:
        columns = format_names(dict.fromkeys(column for _, column in result.unknown_categories))
        note(f"warning: the synthetic rows have unknown categories in {columns}; list real rows in `examples`")
    document = result.document()
    if server.predicted_rows_per_second:
        document["predictedRowsPerSecond"] = server.predicted_rows_per_second
    if cascade_rows > 0:
        document["membersPerRow"] = member_rows / cascade_rows
    emit(output, document, lambda: _render(server, document))


def _render(server: ServedModel, result: Mapping[str, Any]) -> RenderableType:
    rows = [
        ["requests/s", format_number(result["requestsPerSecond"])],
        ["rows/s", format_number(result["rowsPerSecond"])],
        *([f"{name} latency", f"{format_number(ms)} ms"] for name, ms in result["latencyMs"].items()),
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
