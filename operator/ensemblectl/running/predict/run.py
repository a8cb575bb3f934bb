"""Sends the rows of a file to a running ensemble.

A result such as a mask can be as large as its input, so none of those stays in memory. With `--save` it becomes a file
at once, and otherwise a summary of one line.
"""

from __future__ import annotations

import glob
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config.transforms.spec import find_app_options
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.explanations import (
    Explanations,
    ExplanationTarget,
    explain_rows,
    require_explanations,
    to_columns,
)
from ensemblectl.clients.gateway.function_calls import RecordClient
from ensemblectl.clients.gateway.inference import (
    Arrays,
    InferenceResult,
    RequestSender,
    is_ragged,
    mask_nan_labels,
    merge_responses,
    predict,
    sends_files,
    validate_inputs,
)
from ensemblectl.clients.gateway.record_results import unquote_texts
from ensemblectl.clients.gateway.results import find_output_spec, is_detection, stack_items, to_box_table
from ensemblectl.clients.gateway.server import ServedModel, resolve_server
from ensemblectl.clients.gateway.unknown_categories import describe_unknown_categories
from ensemblectl.data.file_layout import Item
from ensemblectl.data.files import STDIN, TABLE_SUFFIXES, find_sources, save_outputs
from ensemblectl.data.function_records import can_send_records, read_all_records
from ensemblectl.data.images import ImageFolder
from ensemblectl.data.inputs import FILE_IDS_MESSAGE, DataOptions, read_identified_inputs, read_inputs
from ensemblectl.data.items import list_items, list_table_items, to_file_inputs
from ensemblectl.data.result_files import TABLE_NAME, ResultFileWriter, list_large_outputs
from ensemblectl.data.sources import Source
from ensemblectl.running.predict.rendering import format_row
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.messages import format_names, note, progress, warn

_JSON_SUFFIXES = (".json", ".jsonl", ".ndjson")


@dataclass(frozen=True)
class PredictOptions:
    """How the rows are read and requested, and where their outputs go."""

    reading: DataOptions = field(default_factory=DataOptions)
    rows_per_request: int = 256
    parameters: Mapping[str, object] = field(default_factory=dict)
    include: Sequence[str] = ()
    """Outputs that are computed only on request."""
    save: Path | None = None
    """A file, or a folder for outputs that are stored as one file for each item."""
    id_column: str | None = None
    """The column that identifies the rows, in the outputs and in the server's prediction log."""
    explain: ExplanationTarget | None = None
    prints_json: bool = False
    """Whether the outputs are printed as JSON or YAML, unless they are saved."""

    @property
    def writes_json(self) -> bool:
        """Whether the destination holds any JSON value, and needs no dtypes."""
        return self.prints_json if self.save is None else self.save.suffix.lower() in _JSON_SUFFIXES


@dataclass(frozen=True)
class FilePredictions:
    """The outputs for all good rows of a file."""

    server: ServedModel
    outputs: Arrays
    names: Sequence[str]
    """The name of each row, if rows are files or have IDs."""
    parameters: Mapping[str, object]
    """The parameters of the responses."""
    errors: Mapping[str, str] = field(default_factory=dict)
    """The reason why each bad item has no outputs."""
    id_column: str | None = None
    """The column that the `names` are from, unless they are those of files."""
    explanations: Explanations | None = None

    @property
    def columns(self) -> Arrays:
        """The outputs, followed by the explanations."""
        return self.outputs if self.explanations is None else {**self.outputs, **to_columns(self.explanations)}

    def save(self, file: Path) -> None:
        """Write the outputs. Except in NumPy files, detections become one line for each box.

        Raises:
            DataError: The format does not suit the outputs, or the file cannot be written.
        """
        has_only_boxes = all(is_detection(name, self.server) for name in self.outputs)
        if has_only_boxes and file.suffix.lower() in TABLE_SUFFIXES:
            table, names = to_box_table(self.outputs, self.server, self.names)
        else:
            table, names = self.columns, self.names
        if file.suffix.lower() in (".csv", ".tsv", ".parquet", ".pq"):
            table = unquote_texts(table, self.server)
        if self.id_column is None:
            save_outputs(file, table, names)
        else:
            save_outputs(file, {self.id_column: np.array(names, np.str_), **table})


def predict_file(address: str, port: int, data: Path, options: PredictOptions) -> FilePredictions:
    """Run inference on a file or a folder, and save the outputs if requested. For `address`, see `resolve_server`.

    Raises:
        EnsembleError: The data cannot be read, or the server is unreachable or returned an error.
    """
    if data != STDIN and not data.exists() and not glob.has_magic(str(data)):
        raise DataError(f"{data}: No such file or directory")
    with _provide_server(address, port) as server:
        return _predict_data(server, data, options)


@contextmanager
def _provide_server(address: str, port: int) -> Iterator[ServedModel]:
    """A running web app takes no records, so its manifest gets a server of its own."""
    is_manifest = "://" not in address and Path(address).exists()
    if not is_manifest or find_app_options(read_manifest(Path(address)).ensemble.spec) is None:
        yield resolve_server(address, port)
        return
    from ensemblectl.running.local.private_server import (  # a client needs no planner
        OfflineServer,
        read_offline_manifest,
    )

    with closing(OfflineServer(read_offline_manifest(Path(address)), ())) as server:
        yield server.model


def _predict_data(server: ServedModel, data: Path, options: PredictOptions) -> FilePredictions:
    if options.explain is not None:
        require_explanations(server)
    if options.id_column in server.outputs:
        raise DataError(f"--id: column '{options.id_column}' has the name of an output; choose another column")
    items = list_items([str(data)], server, options.reading)
    if items is not None:
        if options.id_column is not None:
            raise DataError(FILE_IDS_MESSAGE)
        return _predict_items(server, to_file_inputs(items, server), items, options, is_table=False)

    sources = find_sources(data)
    if options.explain is None and not isinstance(sources, ImageFolder) and can_send_records(sources, server):
        return _predict_records(server, sources, options)

    row_ids = None
    names: Sequence[str] = ()
    if options.id_column is None:
        arrays, names = read_inputs(sources, server, options.reading)
    else:
        arrays, row_ids = read_identified_inputs(sources, server, options.reading, options.id_column)
    if _has_item_results(server, arrays):
        inputs, rows = validate_inputs(server, arrays)
        items = [Item(name, name, ()) for name in names] or list_table_items(inputs, server, range(rows))
        return _predict_items(server, inputs, items, options, row_ids, is_table=True)
    return _predict_rows(server, arrays, names, options, row_ids)


def _predict_records(server: ServedModel, sources: Sequence[Source], options: PredictOptions) -> FilePredictions:
    server.select_outputs(options.include)  # saved functions return all their outputs, so this is only a check
    records, ids = read_all_records(sources, server, options.reading, options.id_column)
    client = RecordClient(server, options.parameters, writes_json=options.writes_json)
    with show_row_progress() as on_progress:
        result = client.predict(records, options.rows_per_request, ids, on_progress=on_progress)
    _warn_about_unknown_categories(result)
    predictions = replace(_collect(server, result, ids, {}), id_column=options.id_column)
    if options.save is not None:
        predictions.save(options.save)
    return predictions


def _predict_rows(
    server: ServedModel, arrays: Arrays, names: Sequence[str], options: PredictOptions, row_ids: NDArray[Any] | None
) -> FilePredictions:
    outputs = server.select_outputs(options.include)
    result = predict_with_progress(server, arrays, options.rows_per_request, options.parameters, outputs, row_ids)
    for name, values in result.outputs.items():
        if is_ragged(values) and is_detection(name, server):
            raise DataError(f"data: the shape of output '{name}' differs between rows; use the Python API")
    predictions = _collect(server, result, names if row_ids is None else row_ids.tolist(), {})
    predictions = replace(predictions, id_column=options.id_column)
    if options.explain is not None:
        with show_row_progress("explaining") as on_progress:
            explanations = explain_rows(server, arrays, options.explain, on_progress=on_progress)
        predictions = replace(predictions, explanations=explanations)
    if options.save is not None:
        predictions.save(options.save)
    return predictions


def _has_item_results(server: ServedModel, arrays: Arrays) -> bool:
    """Return whether the rows of a table get files, or the masks or boxes of their own files."""
    has_masks_or_boxes = any(spec.kind and not spec.fixed for spec in server.outputs.values())
    return bool(server.file_outputs) or (has_masks_or_boxes and sends_files(server, arrays))


def _predict_items(
    server: ServedModel,
    inputs: Arrays,
    items: Sequence[Item],
    options: PredictOptions,
    row_ids: NDArray[Any] | None = None,
    *,
    is_table: bool,
) -> FilePredictions:
    """Send each item on its own. Large results are written or summarized as they arrive."""
    has_member_outputs = any(options.parameters.values())
    destination = ResultDestination(
        server, items, options.save, options.include, has_member_outputs=has_member_outputs, is_table=is_table
    )
    results: dict[int, InferenceResult] = {}
    errors: dict[int, str] = {}

    def keep_result(row: int, result: InferenceResult) -> None:
        results[row] = replace(result, outputs=destination.reduce(items[row], result.outputs))

    with show_row_progress() as on_progress:
        outputs = server.select_outputs(options.include)
        sender = RequestSender(server, inputs, options.parameters, outputs, on_progress, row_ids)
        sender.send([slice(row, row + 1) for row in range(len(items))], keep_result, errors.__setitem__)
    if not results:
        raise DataError(f"no item could be predicted: {items[0].name}: {errors[0]}")

    good_rows = sorted(results)
    result = merge_responses([results[row] for row in good_rows], partial(stack_items, server=server))
    _warn_about_unknown_categories(result)
    bad_items = {items[row].name: errors[row] for row in sorted(errors)}
    names = [items[row].name for row in good_rows] if row_ids is None else row_ids[good_rows].tolist()
    predictions = replace(_collect(server, result, names, bad_items), id_column=options.id_column)
    if destination.table is not None:
        predictions.save(destination.table)
    return predictions


def _collect(
    server: ServedModel, result: InferenceResult, names: Sequence[str], errors: Mapping[str, str]
) -> FilePredictions:
    if result.parameters.get("partial"):
        warn(f"partial responses; missing members: {result.parameters.get('members_missing', 'unknown')}")
    outputs = mask_labels_of_nan_rows(result.outputs, server, names)
    return FilePredictions(server, outputs, names, result.parameters, errors)


@contextmanager
def show_row_progress(title: str = "predicting") -> Iterator[Callable[[float, int], None]]:
    """Show a progress bar, and yield the callback that the client updates it with."""
    with progress() as bar:
        task = bar.add_task(title, detail="")

        def report(done: float, total: int) -> None:
            bar.update(task, completed=done, total=total, detail=f"{int(done)} of {total} rows, {done / total:.0%}")

        yield report


def predict_with_progress(
    server: ServedModel,
    arrays: Arrays,
    rows_per_request: int,
    parameters: Mapping[str, object],
    outputs: Sequence[str] = (),
    row_ids: NDArray[Any] | None = None,
) -> InferenceResult:
    """Run `predict` with a progress bar, and warn about unknown categories."""
    with show_row_progress() as on_progress:
        result = predict(
            server,
            arrays,
            rows_per_request=rows_per_request,
            parameters=parameters,
            outputs=outputs,
            on_progress=on_progress,
            row_ids=row_ids,
        )
    _warn_about_unknown_categories(result)
    return result


def _warn_about_unknown_categories(result: InferenceResult) -> None:
    warning = describe_unknown_categories(result.unknown_categories)
    if warning:
        warn(warning)


def mask_labels_of_nan_rows(outputs: Arrays, server: ServedModel, names: Sequence[str] = ()) -> Arrays:
    """Warn about the rows whose result is NaN, and return the outputs with the labels of those rows masked."""
    masked, rows = mask_nan_labels(outputs, server)
    if not len(rows):
        return outputs
    listed = format_names(names[row] if names else str(row) for row in rows.tolist())
    warn(
        f"the result is NaN for {len(rows):,} of {len(next(iter(outputs.values()))):,} rows"
        f"{', which get no label' if masked else ''} (rows {listed}); check them for missing values"
    )
    return {**outputs, **masked}


class ResultDestination:
    """With `--save`, large results become files in that folder. Without it, they become one-line summaries.

    Attributes:
        table: The file for the other outputs and for the paths of the large ones, if they are saved.
    """

    def __init__(
        self,
        server: ServedModel,
        items: Sequence[Item],
        save: Path | None,
        included: Sequence[str],
        *,
        has_member_outputs: bool,
        is_table: bool,
    ) -> None:
        """Check the destination before any request is sent, and raise `DataError` if it does not suit the outputs."""
        requested = server.select_outputs(included) or server.default_outputs
        large = list_large_outputs(server, requested, are_items_files=bool(items[0].files), is_table=is_table)
        self._server = server
        self._save = save
        self._writer = ResultFileWriter(server, large)
        self._input_paths = {Path(file.path).resolve() for item in items for file in item.files}
        self._is_one_file = False
        self.table = save
        if not large:
            return
        if save is None:
            if server.file_outputs.keys() & large:
                raise DataError(f"--save: {format_names(large)} is returned as a file; name a folder for it")
            note(f"{format_names(large)} is only summarized; pass --save FOLDER to write a file for each item")
            return
        has_file_name = bool(save.suffix) and not save.is_dir()
        self._is_one_file = has_file_name and len(items) == 1 and len(requested) == 1 and not has_member_outputs
        if save.suffix.lower() in (*TABLE_SUFFIXES, ".npz") or (has_file_name and not self._is_one_file):
            raise DataError(
                f"--save: got {save}, expected a folder, because each item has files for {format_names(large)}"
            )
        self.table = None if self._is_one_file else save / TABLE_NAME

    def reduce(self, item: Item, outputs: Arrays) -> Arrays:
        """Return the outputs of one item, with a path or a summary in place of each large one.

        Raises:
            DataError: A file cannot be written.
        """
        if self._save is not None:
            return self._writer.store(item.stem, outputs, self._write)
        reduced = dict(outputs)
        for name in filter(self._writer.is_large, outputs):
            spec = find_output_spec(name, self._server)
            assert spec is not None
            classes = self._server.classes.get(spec.of or spec.name, ())
            reduced[name] = np.array([format_row(outputs[name], spec, classes)])
        return reduced

    def _write(self, relative_path: str, content: bytes) -> None:
        assert self._save is not None
        file = self._save if self._is_one_file else self._save / relative_path
        suffix = Path(relative_path).suffix
        if file.suffix.lower() != suffix:
            file = file.with_name(file.name + suffix)
            note(f"the result is a {suffix} file, and is written to {file}")
        if file.resolve() in self._input_paths:
            raise DataError(f"--save: the result would overwrite the input {file}; choose another folder")
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content)
        except OSError as error:
            raise DataError(f"{file}: {error.strerror}") from error
