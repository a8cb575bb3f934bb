"""`ensemblectl bench`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ensemble_operator.cli.client.addressing import resolve_server
from ensemble_operator.cli.client.load_generator import Load, LoadResult, generate_load
from ensemble_operator.cli.client.server import cascade_counts
from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.output import OutputFormat, emit, format_number, progress, titled_table

if TYPE_CHECKING:
    from rich.console import RenderableType


def run_bench(address: str, port: int, *, connections: int, rows: int, seconds: float, output: OutputFormat) -> None:
    """Put load on a server and print what came back.

    Raises:
        EnsembleError: The server cannot be reached, or answered with an error.
    """
    server = resolve_server(address, port)
    if rows > server.max_rows:
        raise DataError(f"--rows: got {rows}, expected at most {server.max_rows}, the server's limit for one request")
    before = cascade_counts(server)
    with progress() as bar:
        task = bar.add_task("loading", total=1, detail=f"{connections} connections, {rows} row(s) a request")
        result = generate_load(
            server, Load(connections, rows, seconds), lambda share: bar.update(task, completed=share)
        )
    promise = server.predicted_rows_per_second
    came, asked = (now - then for now, then in zip(cascade_counts(server), before, strict=True))
    document = result.document() | ({"predictedRowsPerSecond": promise} if promise else {})
    told = _result_rows(result, promise)
    if came > 0:
        document["membersPerRow"] = asked / came
        told.append(
            ["members asked for a row", _format_members_per_row(asked / came, server.predicted_members_per_row)]
        )
    emit(output, document, lambda: _render(server.model, told, promise, connections * rows))


def _format_members_per_row(members: float, expected: float | None) -> str:
    return f"{members:.2f}" + (f", the plan counts on {expected:.2f}" if expected else "")


def _render(model: str, figures: list[list[str]], promise: float | None, in_flight: int) -> RenderableType:
    from rich.console import Group

    table = titled_table(f"Load on '{model}'", ["", ""], figures)
    told = (
        f"The prediction is for members whose batches are always full; here {in_flight} row(s) were in flight. "
        "Compare it with a run with more --rows."
    )
    return Group(table, told) if promise else table


def _result_rows(result: LoadResult, promise: float | None) -> list[list[str]]:
    document = result.document()
    rows = [
        ["requests/s", format_number(document["requestsPerSecond"])],
        ["rows/s", format_number(result.rows_per_second)],
        *([name + " latency", f"{format_number(ms)} ms"] for name, ms in document["latencyMs"].items()),
        ["requests", format_number(result.requests)],
    ]
    if result.refused:
        rows.append(["refused (503), sent again", format_number(result.refused)])
    if promise:
        rows.append(
            ["of the plan's prediction", f"{result.rows_per_second / promise:.0%} of {format_number(promise)} rows/s"]
        )
    return rows
