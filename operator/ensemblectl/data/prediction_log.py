"""Reads a prediction log, and joins it by request ID with labels that arrived later.

A log may also be sent to another ensemble than the one that wrote it. The columns may have changed since, so the logged
inputs are matched by name. Of a large value, the log has only the digest, and its row cannot be sent again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from numpy.typing import NDArray

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.comparators import are_values_close
from ensemble_runtime.config import ColumnType, OutputKind, TensorSpec
from ensemble_runtime.config.prediction_log import (
    format_digest_column,
    format_file_column,
    format_input_column,
    format_output_column,
)
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.config.transforms.spec import keeps_outputs
from ensemble_runtime.data.tables.column_values import NULL_TEXT
from ensemble_runtime.data.tables.columns import find_columns, map_columns
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.filesystems import resolve_filesystem, storage_errors
from ensemblectl.clients.gateway.files import to_object_array
from ensemblectl.clients.gateway.inference import Arrays, validate_inputs
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.files import TextFormat, read_rows
from ensemblectl.data.images import ImageFolder
from ensemblectl.data.labels import (
    MAX_OUTPUT_BYTES,
    HeldOutSet,
    count_label_columns,
    keep_labelled_rows,
    split_labels,
    with_item_outputs,
)
from ensemblectl.data.readers.values import fill_gaps
from ensemblectl.util.messages import format_names, note

_Key = tuple[str, int]
"""A request's ID and the index of a row in the request."""

_ID_COLUMNS = ("id", "request_id", "requestId")
_FINDINGS = {
    "repeatedLabels": "labels that repeat an ID with the same value, and count once",
    "conflictingLabels": "IDs with different labels, which are skipped",
    "unmatchedLabels": "labels whose ID is not in the log",
    "incompleteRows": "logged rows that lack the output of the ensemble or of a member, which are skipped",
    "otherModelRows": "logged rows from another model file of a member, which are skipped",
    "repeatedRows": "logged rows that repeat an ID with the same outputs, and count once",
    "conflictingRows": "IDs that were logged for different requests, which are skipped",
}


@dataclass(frozen=True)
class JoinedLog:
    """The logged rows that are evaluated: if there are labels, those that have one."""

    held_out: HeldOutSet
    outputs: Mapping[str, NDArray[Any]]
    """The combined outputs by name and, unless a transform merges them, the members' as `<output>@<member>`."""
    counts: Mapping[str, int]
    """The logged rows, and the count of each finding."""
    inputs: pa.Table
    """The columns that were requested as `inputs`."""


def join_log(
    ensemble: InferenceEnsemble,
    log: str,
    labels: Path,
    text_format: TextFormat,
    output: TensorSpec,
    digests: Mapping[str, str | None],
    inputs: Sequence[str] = (),
) -> JoinedLog:
    """Join the labels of an output with the log, and report the rows and labels that are left out.

    `digests` holds the digest of each combined member's model file, or None to use the newest logged one.

    Raises:
        EnsembleError: The log or the labels are unreadable or do not match the manifest, or no row has a label.
    """
    spec, found = with_item_outputs(ensemble.spec), dict[str, list[_Key]]()
    columns = _list_output_columns(ensemble, output, digests)
    all_keys, values, has_rows = _read_labels(labels, text_format, output)
    held_out = keep_labelled_rows(spec, output, {"line": np.arange(len(all_keys))}, values)
    keys, targets = [all_keys[line] for line in held_out.arrays["line"]], np.asarray(held_out.labels)
    labelled, found["repeatedLabels"], found["conflictingLabels"] = _deduplicate(
        enumerate(keys), lambda i, j: np.array_equal(targets[i], targets[j])
    )
    all_columns = [*inputs, *columns, *map(format_digest_column, digests)]
    ids = pa.array({key[0] for key in keys}, pa.string())
    table, total = _read_log(log, ensemble.metadata.name, ids, all_columns)
    logged: list[_Key] = list(zip(table["id"].to_pylist(), table["row"].to_pylist(), strict=True))
    if not has_rows:
        batch = next((request_id for request_id, row in logged if row), None)
        if batch:
            raise DataError(f"--labels: request '{batch[:40]}' has several rows; add a column `row` that counts from 0")
    found["unmatchedLabels"] = sorted(labelled.keys() - set(logged))
    wanted = np.array([key in labelled for key in logged], np.bool_)
    is_complete = np.logical_and.reduce([table[name].is_valid().to_numpy() for name in columns])
    is_current = _match_models(table, digests)
    found["incompleteRows"] = [logged[i] for i in np.flatnonzero(wanted & ~is_complete)]
    found["otherModelRows"] = [logged[i] for i in np.flatnonzero(wanted & is_complete & ~is_current)]
    usable = np.flatnonzero(wanted & is_complete & is_current)
    arrays = {name: to_array(table[name].take(usable), name, x) for name, x in columns.items() if len(usable)}
    own = _select_comparable(arrays)
    rows, found["repeatedRows"], found["conflictingRows"] = _deduplicate(
        enumerate(logged[i] for i in usable), lambda i, j: all(_is_close(array[i], array[j]) for array in own)
    )
    note(f"{len(rows):,} of {total:,} logged rows have a label and are evaluated")
    for name, text in _FINDINGS.items():
        if found[name]:
            note(f"{text}: {len(found[name]):,}, such as {found[name][0][0][:40]!r}")
    if not rows:
        raise DataError(f"--labels: no label in {labels} matches a usable row of the log; compare their IDs and models")
    return JoinedLog(
        replace(held_out, arrays={}, labels=targets[[labelled[key] for key in rows]]),
        {name.removeprefix(format_output_column("")): array[list(rows.values())] for name, array in arrays.items()},
        {"loggedRows": total} | {name: len(found[name]) for name in _FINDINGS},
        table.select(inputs).take(usable[list(rows.values())]),
    )


def read_unlabelled_log(
    ensemble: InferenceEnsemble, log: str, output: TensorSpec, digests: Mapping[str, str | None], inputs: Sequence[str]
) -> JoinedLog:
    """Like `join_log`, for all logged rows. Their IDs do not matter."""
    columns = _list_output_columns(ensemble, output, digests)
    all_columns = [*inputs, *columns, *map(format_digest_column, digests)]
    table, total = _read_log(log, ensemble.metadata.name, None, all_columns)
    is_complete = np.logical_and.reduce([table[name].is_valid().to_numpy() for name in columns])
    is_current = _match_models(table, digests)
    counts = {"incompleteRows": int((~is_complete).sum()), "otherModelRows": int((is_complete & ~is_current).sum())}
    for finding, count in counts.items():
        if count:
            note(f"{_FINDINGS[finding]}: {count:,}")
    usable = table.filter(is_complete & is_current)
    if not len(usable):
        raise DataError(
            f"--log: {log} has no complete row from the manifest's models; use the manifest that was served"
        )
    outputs = {}
    for name, spec in columns.items():
        outputs[name.removeprefix(format_output_column(""))] = to_array(usable[name], name, spec)
    return JoinedLog(HeldOutSet({}, None, True, output), outputs, {"loggedRows": total} | counts, usable.select(inputs))


def _list_output_columns(
    ensemble: InferenceEnsemble, output: TensorSpec, members: Iterable[str]
) -> dict[str, TensorSpec]:
    """Return an output and its variance by their columns. The members have none if a transform merges the outputs."""
    if output.kind in (OutputKind.DETECTION, OutputKind.EMBEDDING):
        raise DataError(f"--log: output '{output.name}' is of kind {output.kind}, which needs --data")
    dependents = [spec for spec in with_item_outputs(ensemble.spec).outputs if spec.of == output.name]
    variances = [spec for spec in dependents if spec.kind is OutputKind.VARIANCE]
    sources = (None, *members) if keeps_outputs(ensemble.spec) else (None,)
    columns: dict[str, TensorSpec] = {}
    for spec in (output, *variances):
        columns |= {format_output_column(spec.name, source): spec for source in sources}
    return columns


def _select_comparable(arrays: Mapping[str, NDArray[Any]]) -> list[NDArray[Any]]:
    """Return the outputs that identify a repeated request: if possible the members', which no weight changes."""
    of_members = [array for name, array in arrays.items() if "@" in name]
    return of_members or list(arrays.values())


def _read_labels(file: Path, text_format: TextFormat, output: TensorSpec) -> tuple[list[_Key], NDArray[Any], bool]:
    """Return the key and the label of each line, and whether the file has a column `row`."""
    table = read_rows(file, text_format, lambda name: any(find_columns([x], [name]) for x in _ID_COLUMNS))
    names = [] if isinstance(table, ImageFolder) else list(table)
    ids = {name for x in _ID_COLUMNS for name in find_columns([x], names).values()}
    if isinstance(table, ImageFolder) or len(ids) != 1:
        raise DataError(f"--labels: {file} has the columns {format_names(names)}; expected one `id` or `request_id`")
    (key,), row = ids, find_columns(["row"], names).get("row")
    others = [name for name in names if name not in (key, row)]
    chosen = list(find_columns(["label"], others).values() or find_columns(output.classes, others).values() or others)
    if len(chosen) not in (1, count_label_columns(output), len(output.classes) or 1):
        raise DataError(f"--labels: {file} has the columns {format_names(names)}; name the one with the labels `label`")
    _, values = split_labels(table, ",".join(chosen), text_format, output.classes)
    if any(table[name].shape != values.shape[:1] for name in (key, row or key)):
        raise DataError(f"--labels: {file}: expected one ID for each label")
    rows = np.zeros(len(values), np.int64) if row is None else fill_gaps(table[row])
    if rows.dtype.kind not in "iuf" or not (rows >= 0).all() or (rows % 1).any():
        raise DataError(f"--labels: {file}: column '{row}' must hold the index of each row in its request, from 0")
    return list(zip(map(str, table[key].tolist()), map(int, rows), strict=True)), values, row is not None


def _read_log(log: str, ensemble: str, ids: pa.Array | None, columns: Sequence[str]) -> tuple[pa.Table, int]:
    """Return some columns of the rows with these IDs, or of all, oldest first, and the ensemble's row count."""
    filesystem, root = resolve_filesystem(log)
    keys, tables, total, size = ["id", "row", "time", "ensemble"], [], 0, 0
    with storage_errors(log):
        paths = [path for path in filesystem.find(root) if path.endswith(".parquet") and Path(path).name[0] != "."]
    for path in paths:
        with storage_errors(path), filesystem.open(path, "rb") as stream:
            file = pq.ParquetFile(stream)
            if not set(keys) <= set(file.schema_arrow.names):
                note(f"skipped {path}, which is not a prediction log")
                continue
            table = file.read([name for name in (*keys, *columns) if name in file.schema_arrow.names])
        table = table.filter(pc.equal(table["ensemble"], ensemble))
        if len(table):
            tables.append(_select_requests(table, ids))
            total, size = total + len(table), size + tables[-1].nbytes
        if size > MAX_OUTPUT_BYTES:
            raise DataError(f"--log: the rows exceed {MAX_OUTPUT_BYTES >> 30} GiB; use fewer labels or files")
    if not tables:
        raise DataError(f"--log: {log} has no Parquet file with predictions of the ensemble '{ensemble}'")
    try:
        table = pa.concat_tables(tables, promote_options="permissive")
    except pa.ArrowException as error:
        raise DataError(f"--log: the outputs changed between files; remove the older files: {error}") from error
    if missing := [name for name in columns if name not in table.column_names]:
        raise DataError(f"--log: {log} has no column '{missing[0]}'; {_suggest_remedy(missing[0])}")
    return table.sort_by("time"), total


def _select_requests(table: pa.Table, ids: pa.Array | None) -> pa.Table:
    return table if ids is None else table.filter(pc.is_in(table["id"], ids))


def _suggest_remedy(missing_column: str) -> str:
    is_input = missing_column.removeprefix(format_file_column("")).startswith(format_input_column(""))
    return "log with `includeInputs: true`" if is_input else "use the manifest that was served"


def _match_models(table: pa.Table, digests: Mapping[str, str | None]) -> NDArray[np.bool_]:
    """Return a mask of the rows that the manifest's model files computed, or the newest files if those are unknown."""
    matches = np.ones(len(table), np.bool_)
    for name, digest in digests.items():
        logged = table[format_digest_column(name)].to_pylist()
        expected = digest or next(filter(None, reversed(logged)), None)
        matches &= np.array([found in (expected, None) for found in logged], np.bool_)
    return matches


def _deduplicate(
    keys: Iterable[tuple[int, _Key]], is_same: Callable[[int, int], bool]
) -> tuple[dict[_Key, int], list[_Key], list[_Key]]:
    """Return the first index of each key whose entries agree, their repetitions, and the keys whose entries differ."""
    first, repeats, conflicts = dict[_Key, int](), Counter[_Key](), set[_Key]()
    for index, key in keys:
        if first.setdefault(key, index) != index:
            repeats[key] += 1
            if not is_same(first[key], index):
                conflicts.add(key)
    agreeing = {key: index for key, index in first.items() if key not in conflicts}
    return agreeing, [key for key in repeats.elements() if key not in conflicts], sorted(conflicts)


def _is_close(first: NDArray[Any], second: NDArray[Any]) -> bool:
    return are_values_close(second, first, tolerances.REPEATED_ROW)


def to_array(column: pa.ChunkedArray, name: str, spec: TensorSpec) -> NDArray[Any]:
    """Convert nested lists into an array (rows, *shape)."""
    shape = [len(column)]
    while pa.types.is_list(column.type):
        lengths = pc.unique(pc.list_value_length(column)).to_pylist()
        if len(lengths) != 1:
            raise DataError(f"--log: the rows of '{name}' differ in shape; label only requests of one shape")
        shape, column = [*shape, *lengths], pc.list_flatten(column)
    if len(shape) != 1 + len(spec.shape) or any(x not in (-1, y) for x, y in zip(spec.shape, shape[1:], strict=True)):
        raise DataError(f"--log: '{name}' has the shape {shape[1:]}, expected {list(spec.shape)} as in the manifest")
    if ColumnType.TEXT in (spec.column_types or ()):  # not padded, because one text may be very long
        return np.asarray(column.fill_null(NULL_TEXT).to_numpy(), object).reshape(shape)
    return np.asarray(column.to_numpy(), np.str_ if spec.text else None).reshape(shape)


def list_input_columns(specs: Sequence[ItemSpec]) -> list[str]:
    """Return the columns of a log that may hold these inputs."""
    return [column for spec in specs for column in _list_columns(spec)]


def _list_columns(spec: ItemSpec) -> list[str]:
    tensor = format_input_column(spec.name)
    files = [format_file_column(tensor)] if spec.media_types else []
    return files if spec.is_file else [*files, tensor]


def _select_column(table: pa.Table, spec: ItemSpec) -> str:
    """Return the column with the most values. Clients may have sent both files and tensors, and a run takes one."""
    return min(_list_columns(spec), key=lambda column: table[column].null_count)


def find_rows_with_inputs(table: pa.Table, specs: Sequence[ItemSpec]) -> NDArray[np.bool_]:
    """Return a mask of the rows that can be sent again. Of a large value, the log has only the digest."""
    has_inputs = np.ones(len(table), np.bool_)
    for spec in specs:
        has_inputs &= table[_select_column(table, spec)].is_valid().to_numpy()
    return has_inputs


def convert_logged_inputs(table: pa.Table, specs: Sequence[ItemSpec], server: ServedModel) -> Arrays:
    """Return the inputs of `server` for rows that were logged with the inputs `specs`. Columns are matched by name.

    Raises:
        DataError: The server needs a column that was not logged, or a value does not fit it.
    """
    wanted_columns = {tensor.name: tuple(tensor.columns) for tensor in server.inputs}
    unchanged: dict[str, NDArray[Any]] = {}
    others: dict[str, NDArray[Any]] = {}
    for spec in specs:
        values = _read_input(table, spec)
        if wanted_columns.get(spec.name) == (spec.columns or ()):
            unchanged[spec.name] = values
        elif spec.columns and len(spec.shape) == 1:
            others |= dict(zip(spec.columns, values.T, strict=True))
        else:
            others[spec.name] = values
    changed = [tensor for tensor in server.inputs if tensor.name not in unchanged]
    inputs, _ = validate_inputs(server, {**unchanged, **map_columns(changed, others, warn=note)})
    return inputs


def _read_input(table: pa.Table, spec: ItemSpec) -> NDArray[Any]:
    name = _select_column(table, spec)
    column = table[name]
    if pa.types.is_binary(column.type):
        return to_object_array(column.to_pylist())
    if spec.fixed:
        return to_array(column, name, spec)
    return to_object_array(to_array(column.slice(row, 1), name, spec)[0] for row in range(len(column)))
