"""`ensemblectl bench`."""

from __future__ import annotations

from rich.console import Group, RenderableType

from ensemble_operator.cli.client.load_generator import Load, LoadResult, generate_load
from ensemble_operator.cli.client.server import cascade_counts, resolve_server
from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.output import OutputFormat, emit, format_number, progress, titled_table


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
        result = generate_load(
            server, Load(connections, rows, seconds), lambda share: bar.update(task, completed=share)
        )
    predicted_rate = server.predicted_rows_per_second
    cascade_rows, member_rows = (now - earlier for now, earlier in zip(cascade_counts(server), before, strict=True))
    document = result.document() | ({"predictedRowsPerSecond": predicted_rate} if predicted_rate else {})
    figures = _result_rows(result, predicted_rate)
    if cascade_rows > 0:
        document["membersPerRow"] = member_rows / cascade_rows
        figures.append(
            [
                "members per row",
                _format_members_per_row(member_rows / cascade_rows, server.predicted_members_per_row),
            ]
        )
    emit(output, document, lambda: _render(server.model, figures, predicted_rate, connections * rows))


def _format_members_per_row(members: float, expected: float | None) -> str:
    return f"{members:.2f}" + (f", planned {expected:.2f}" if expected else "")


def _render(model: str, figures: list[list[str]], predicted_rate: float | None, in_flight: int) -> RenderableType:

    table = titled_table(f"Load test of '{model}'", ["", ""], figures)
    caveat = (
        f"The predicted throughput assumes full batches, but only {in_flight} row(s) were in flight. "
        "Increase --rows to approach it."
    )
    return Group(table, caveat) if predicted_rate else table


def _result_rows(result: LoadResult, predicted_rate: float | None) -> list[list[str]]:
    document = result.document()
    rows = [
        ["requests/s", format_number(document["requestsPerSecond"])],
        ["rows/s", format_number(result.rows_per_second)],
        *([name + " latency", f"{format_number(ms)} ms"] for name, ms in document["latencyMs"].items()),
        ["requests", format_number(result.requests)],
    ]
    if result.rejected:
        rows.append(["rejected (503) and retried", format_number(result.rejected)])
    if predicted_rate:
        rows.append(
            [
                "share of predicted throughput",
                f"{result.rows_per_second / predicted_rate:.0%} of {format_number(predicted_rate)} rows/s",
            ]
        )
    return rows
