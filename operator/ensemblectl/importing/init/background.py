"""`init --explain`: stores rows of `--data` beside the manifest, as the background of explanations."""

from __future__ import annotations

import hashlib
from pathlib import Path

import numpy as np

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_runtime.config.explanation import find_obstacle
from ensemble_runtime.data.tables.column_values import ColumnValueError
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError, ManifestError
from ensemble_runtime.server.explanations.background import choose_background_rows, encode_background
from ensemblectl.clients.gateway.inference import Arrays, validate_inputs
from ensemblectl.clients.gateway.server import ServedModel, describe_model
from ensemblectl.data.files import TextFormat, find_sources, read_selected
from ensemblectl.data.images import ImageFolder
from ensemblectl.util.manifests.editor import set_background
from ensemblectl.util.messages import note

_DIGEST_CHARACTERS = 8


def add_background(text: str, ensemble: InferenceEnsemble, folder: Path, data: Path, text_format: TextFormat) -> str:
    """Write the background file into a folder, and return the text of the manifest with a reference to it.

    Raises:
        EnsembleError: The ensemble cannot be explained, the data does not fit it, or the file cannot be written.
    """
    signature = ensemble.spec.request_signature
    obstacle = find_obstacle(signature)
    if obstacle is not None:
        raise ManifestError(f"--explain: {obstacle}; remove the option")
    rows = _read_rows(describe_model(ensemble.metadata.name, ensemble.spec), data, text_format)
    content = encode_background(signature.inputs, rows)
    digest = hashlib.sha256(content).hexdigest()
    file = folder / f"background-{digest[:_DIGEST_CHARACTERS]}.npz"  # so that no other manifest's file is replaced
    try:
        file.write_bytes(content)
    except OSError as error:
        raise DataError(f"{file}: {error.strerror}") from error
    count = len(next(iter(rows.values())))
    note(f"{file.name} holds {count} rows of --data for explanations; protect it accordingly")
    return set_background(text, f"file://./{file.name}", digest)


def _read_rows(model: ServedModel, data: Path, text_format: TextFormat) -> Arrays:
    """Return the inputs for a sample of a table's rows, without those that the server would reject."""
    schema = TableSchema(model.inputs, reports_ignored=False)
    columns = read_selected(find_sources(data), schema, text_format)
    if isinstance(columns, ImageFolder):
        raise DataError(f"--explain: {data} is a folder of images; expected a table")
    chosen = np.array(choose_background_rows(len(next(iter(columns.values())))))
    rejected = []
    while len(chosen):
        try:
            inputs = schema.to_inputs({name: values[chosen] for name, values in columns.items()})
        except ColumnValueError as error:
            rejected.append(f"row {chosen[error.row]}, {error.reason}")
            chosen = np.delete(chosen, error.row)
            continue
        if rejected:
            note(f"the background leaves out invalid rows: {len(rejected)}, such as {rejected[0]}")
        return validate_inputs(model, inputs)[0]
    raise DataError(f"--explain: no sampled row of {data} is valid, such as {rejected[0]}")
