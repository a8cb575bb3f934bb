"""Runs a load test against a server, and relates the result to the server's plan."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rich.console import Group, RenderableType

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.formatting import format_number
from ensemblectl.clients.gateway.inference import Arrays, is_ragged, validate_inputs
from ensemblectl.clients.gateway.load_generator import MAX_DISTINCT_REQUESTS, PHOTO_SIZE, LoadOptions, generate_load
from ensemblectl.clients.gateway.server import ServedModel, cascade_counts, list_tuning_members
from ensemblectl.data.files import find_sources
from ensemblectl.data.inputs import DataOptions, read_inputs
from ensemblectl.data.items import list_items, to_file_inputs
from ensemblectl.errors import ServerRefusedError
from ensemblectl.running.local.own_code import compare_with_own_code
from ensemblectl.running.local.stored_records import read_stored_inputs
from ensemblectl.util.messages import format_duration, format_names, note, progress, warn
from ensemblectl.util.reports.terminal import titled_table

_MAX_TUNING_SECONDS = 600.0
_POLL_SECONDS = 0.2
_MAX_OWN_RECORDS = 64
"""Each process of the own code runs them all before it is timed."""


def benchmark_server(server: ServedModel, load: LoadOptions, data: Path | None = None) -> dict[str, Any]:
    """Return the throughput and latency under a load of random rows, or of those in `data`, as plain data.

    Raises:
        EnsembleError: The server is unreachable or returned an error.
    """
    return _run_load_test(server, load, None if data is None else _read_rows(server, data))


def benchmark_program(
    server: ServedModel, spec: EnsembleSpec, load: LoadOptions, data: Path | None, processes: int
) -> dict[str, Any]:
    """Like `benchmark_server`, with a saved program's own code afterwards. By default, both get its stored records.

    Raises:
        EnsembleError: There are no records, or the server or the program has failed.
    """
    count = min(MAX_DISTINCT_REQUESTS * load.rows, _MAX_OWN_RECORDS)
    inputs = read_stored_inputs(spec, count) if data is None else _read_rows(server, data)
    if inputs is None:
        raise DataError("--own-code: the manifest has no `verification` with records; pass some with --data")
    records, _ = validate_inputs(server, {name: values[:count] for name, values in inputs.items()})
    document = _run_load_test(server, load, records)
    own_code = compare_with_own_code(spec, server, records, rows=load.rows, processes=processes, seconds=load.seconds)
    return document | {"ownCode": own_code}


def _run_load_test(server: ServedModel, load: LoadOptions, inputs: Arrays | None) -> dict[str, Any]:
    if load.rows > server.max_rows:
        raise DataError(
            f"--rows: got {load.rows}, expected at most {server.max_rows}, the server's limit for one request"
        )
    if load.rows > 1 and inputs is not None and any(map(is_ragged, inputs.values())):
        raise DataError("--rows: the rows of --data differ in shape, and cannot share a request; pass --rows 1")
    _wait_for_tuning(server)
    rows_before, member_rows_before = cascade_counts(server)
    with progress() as bar:
        task = bar.add_task(
            "loading", total=1, detail=f"{load.connections} connections, {load.rows} row(s) per request"
        )
        try:
            result = generate_load(server, load, lambda share: bar.update(task, completed=share), inputs)
        except ServerRefusedError:
            if inputs is None:
                note("the rows were synthetic; if a model rejects them, pass your own with --data")
            raise
    rows_after, member_rows_after = cascade_counts(server)

    if inputs is None and server.takes_files:
        note(f"the photos were synthetic, of {PHOTO_SIZE[0]} x {PHOTO_SIZE[1]} pixels; pass your own with --data")
    if inputs is None and result.unknown_categories:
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


def _read_rows(server: ServedModel, data: Path) -> Arrays:
    items = list_items([str(data)], server, DataOptions())
    if items is not None:
        return to_file_inputs(items, server)
    inputs, _ = validate_inputs(server, read_inputs(find_sources(data), server, DataOptions())[0])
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
    parts = [table, caveat] if predicted else [table]
    if "ownCode" in result:
        parts += _render_own_code(result["ownCode"], result["rowsPerSecond"])
    return Group(*parts)


def _render_own_code(own_code: Mapping[str, Any], served_rate: float) -> list[RenderableType]:
    rows = []
    for rate in own_code["rates"]:
        ratio = served_rate / rate["rowsPerSecond"]
        rows.append([str(rate["processes"]), format_number(rate["rowsPerSecond"]), f"{ratio:.2f}x"])
    parts: list[RenderableType] = [titled_table("The program's own code", ["processes", "rows/s", "server"], rows)]
    unequal = own_code["unequalRecords"]
    if own_code["largestDifference"] is not None:
        records = own_code["comparedRecords"] - unequal
        parts.append(f"Largest difference from its results: {own_code['largestDifference']:.2g}, in {records} records.")
    if unequal:
        parts.append(f"{unequal} of {own_code['comparedRecords']} records differ in a text, a key or a length.")
    return parts
