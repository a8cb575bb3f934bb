"""Runs a load test against a server, and relates the result to the server's plan."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rich.console import Group, RenderableType

from ensemble_runtime.errors import DataError
from ensemble_runtime.util.formatting import format_number
from ensemblectl.clients.gateway.inference import Arrays, is_ragged, validate_inputs
from ensemblectl.clients.gateway.load_generator import PHOTO_SIZE, LoadOptions, generate_load
from ensemblectl.clients.gateway.server import ServedModel, cascade_counts, list_tuning_members
from ensemblectl.data.files import find_sources
from ensemblectl.data.inputs import DataOptions, read_inputs
from ensemblectl.data.items import list_items, to_file_inputs
from ensemblectl.errors import ServerRefusedError
from ensemblectl.util.messages import format_duration, format_names, note, progress, warn
from ensemblectl.util.reports.terminal import titled_table

_MAX_TUNING_SECONDS = 600.0
_POLL_SECONDS = 0.2


def benchmark_server(server: ServedModel, load: LoadOptions, data: Path | None = None) -> dict[str, Any]:
    """Return the throughput and latency under a load of random rows, or of those in `data`, as plain data.

    Raises:
        EnsembleError: The server is unreachable or returned an error.
    """
    if load.rows > server.max_rows:
        raise DataError(
            f"--rows: got {load.rows}, expected at most {server.max_rows}, the server's limit for one request"
        )
    inputs = None if data is None else _read_rows(server, data, load)
    _wait_for_tuning(server)
    rows_before, member_rows_before = cascade_counts(server)
    with progress() as bar:
        task = bar.add_task(
            "loading", total=1, detail=f"{load.connections} connections, {load.rows} row(s) per request"
        )
        try:
            result = generate_load(server, load, lambda share: bar.update(task, completed=share), inputs)
        except ServerRefusedError:
            if data is None:
                note("the rows were synthetic; if a model rejects them, pass your own with --data")
            raise
    rows_after, member_rows_after = cascade_counts(server)

    if data is None and server.takes_files:
        note(f"the photos were synthetic, of {PHOTO_SIZE[0]} x {PHOTO_SIZE[1]} pixels; pass your own with --data")
    if data is None and result.unknown_categories:
        columns = format_names(dict.fromkeys(column for _, column in result.unknown_categories))
        warn(f"the synthetic rows have unknown categories in {columns}; pass real rows with --data")
    document = result.document()
    if server.predicted_rows_per_second:
        document["predictedRowsPerSecond"] = server.predicted_rows_per_second
    if rows_after > rows_before:
        document["membersPerRow"] = (member_rows_after - member_rows_before) / (rows_after - rows_before)
    return document


def _wait_for_tuning(server: ServedModel) -> None:
    """Wait until the server has its final engines, so that the whole run measures those."""
    members = list_tuning_members(server)
    if not members:
        return
    note(f"waiting for the server to finish autotuning {format_names(members)}")
    deadline = time.monotonic() + _MAX_TUNING_SECONDS
    while list_tuning_members(server):
        if time.monotonic() > deadline:
            warn(f"the server is still autotuning after {_MAX_TUNING_SECONDS:g} s, so the result will be too low")
            return
        time.sleep(_POLL_SECONDS)


def _read_rows(server: ServedModel, data: Path, load: LoadOptions) -> Arrays:
    items = list_items([str(data)], server, DataOptions())
    if items is not None:
        return to_file_inputs(items, server)
    inputs, _ = validate_inputs(server, read_inputs(find_sources(data), server, DataOptions())[0])
    if load.rows > 1 and any(map(is_ragged, inputs.values())):
        raise DataError("--rows: the rows of --data differ in shape, and cannot share a request; pass --rows 1")
    return inputs


def render_benchmark(server: ServedModel, result: Mapping[str, Any]) -> RenderableType:
    """Return the table for a result of `benchmark_server`."""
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
