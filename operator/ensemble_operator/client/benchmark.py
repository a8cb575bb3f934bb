"""Runs a load test against a server, and relates the result to the server's plan."""

from __future__ import annotations

from typing import Any

from ensemble_operator.client.load_generator import Load, generate_load
from ensemble_operator.client.server import ServedModel, cascade_counts
from ensemble_operator.messages import format_names, progress, warn
from ensemble_runtime.errors import DataError


def benchmark_server(server: ServedModel, load: Load) -> dict[str, Any]:
    """Return the throughput and latency under a load, as plain data.

    Raises:
        EnsembleError: The server is unreachable or returned an error.
    """
    if load.rows > server.max_rows:
        raise DataError(
            f"--rows: got {load.rows}, expected at most {server.max_rows}, the server's limit for one request"
        )
    rows_before, member_rows_before = cascade_counts(server)
    with progress() as bar:
        task = bar.add_task(
            "loading", total=1, detail=f"{load.connections} connections, {load.rows} row(s) per request"
        )
        result = generate_load(server, load, lambda share: bar.update(task, completed=share))
    rows_after, member_rows_after = cascade_counts(server)

    if result.unknown_categories:
        columns = format_names(dict.fromkeys(column for _, column in result.unknown_categories))
        warn(f"the synthetic rows have unknown categories in {columns}; list real rows in `examples`")
    document = result.document()
    if server.predicted_rows_per_second:
        document["predictedRowsPerSecond"] = server.predicted_rows_per_second
    if rows_after > rows_before:
        document["membersPerRow"] = (member_rows_after - member_rows_before) / (rows_after - rows_before)
    return document
