"""Reads held-out data and its labels, and validates both before any model is fetched or served."""

from __future__ import annotations

import math
import unicodedata
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.cli.client.inference import validate_inputs
from ensemble_operator.cli.client.server import ServedModel, TensorMetadata
from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.data.files import TextFormat, read_rows
from ensemble_operator.cli.data.images import ImageFolder
from ensemble_operator.cli.data.inputs import DataOptions, to_inputs
from ensemble_operator.cli.data.tables import MISSING_VALUES, text_columns_for
from ensemble_operator.cli.output import format_names, note
from ensemble_runtime.config import Datatype, Predictions, TensorSpec

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Array = NDArray[Any]
    Arrays = Mapping[str, Array]


_MAX_OUTPUT_BYTES = 4 * 2**30
"""Limit on the total size of the members' outputs, which are held in memory twice."""


def split_labels(
    parsed: Arrays | ImageFolder, labels: str, text_format: TextFormat
) -> tuple[Arrays | ImageFolder, Array]:
    """Return the data without its labels, and the labels; `labels` names a column or a file.

    Raises:
        DataError: There is no such column or file, or the labels cannot be matched to the rows.
    """
    if not isinstance(parsed, ImageFolder):
        known = [name for name in parsed if name == labels] or [
            n for n in parsed if _normalize(n) == _normalize(labels)
        ]
        if len(known) == 1:
            return {name: array for name, array in parsed.items() if name != known[0]}, parsed[known[0]]
    if not Path(labels).is_file():
        has = (
            "images have no columns"
            if isinstance(parsed, ImageFolder)
            else f"the data has {format_names(list(parsed))}"
        )
        raise DataError(f"--labels: '{labels}' is neither a column nor a file; {has}")
    read = read_rows(Path(labels), text_format)
    if isinstance(read, ImageFolder):
        raise DataError(f"--labels: {labels} is a folder; expected a file with a label for each row")
    if isinstance(parsed, ImageFolder) and len(read) == 2:
        return parsed, _labels_by_file_name(parsed.names, list(read.values()), labels)
    if len(read) != 1:
        raise DataError(
            f"--labels: {labels} has {format_names(read)}; expected one column, with a label for each row; "
            "remove the others"
        )
    ((name, column),) = read.items()
    rows = (
        len(parsed.names)
        if isinstance(parsed, ImageFolder)
        else max((len(x) for x in parsed.values() if x.ndim), default=0)
    )
    if name and len(column) == rows - 1:
        raise DataError(
            f"--labels: {labels} has {len(column):,} labels for {rows:,} rows; its first line, '{name}', counts as the "
            "column's name. If it is a label, put a line with a name above it"
        )
    return parsed, column


def _labels_by_file_name(names: Sequence[str], columns: Sequence[Array], source: str) -> Array:
    """Look up image labels in a two-column table of file names and labels, in either column order."""
    import numpy as np

    for files, labels in (columns, columns[::-1]):
        by_file = dict(zip(map(str, files.tolist()), labels.tolist(), strict=True))
        if all(name in by_file or Path(name).name in by_file for name in names):
            return np.array([by_file[name] if name in by_file else by_file[Path(name).name] for name in names])
    unlabelled = next(name for name in names if not any(name in map(str, column.tolist()) for column in columns))
    raise DataError(f"--labels: {source} does not say what '{unlabelled}' is")


def labelled_rows(labels: Array, rows: int, missing: Collection[str]) -> Array:
    """Return a mask of the rows that have a label.

    Args:
        labels: One label per row.
        rows: The number of data rows.
        missing: Lower-case texts that denote a missing label.

    Raises:
        DataError: The numbers of labels and rows differ, or no row has a label.
    """
    import numpy as np

    if len(labels) != rows:
        raise DataError(f"--labels: got {len(labels):,} labels for {rows:,} rows")
    known = ~np.array([_is_missing(label, missing) for label in labels.ravel().tolist()]).reshape(rows, -1).any(axis=1)
    if not known.any():
        raise DataError("--labels: no row has one")
    if not known.all():
        note(f"{rows - known.sum():,} of {rows:,} rows have no label, and are left out")
    return np.asarray(known)


def _is_missing(label: object, missing: Collection[str]) -> bool:
    """Return whether a label is None, NaN, or a text that denotes a missing value."""
    return label.strip().lower() in missing if isinstance(label, str) else label is None or label != label


def to_targets(labels: Array, output: TensorSpec, shape: tuple[int, ...], *, scored: bool) -> Array:
    """Convert labels into the targets that an output is scored against: class indices, text or numbers.

    Args:
        labels: The labels as read.
        output: The evaluated output.
        shape: The shape of the predictions.
        scored: Whether the output holds class scores along its last axis.

    Raises:
        DataError: A label is not a possible value of the output.
    """
    if output.text:
        return to_text_targets(labels, shape)
    if scored:
        return _reshape_labels(to_class_indices(labels, output), shape[:-1])
    return to_numeric_targets(labels, shape, output)


def to_class_indices(labels: Array, output: TensorSpec) -> Array:
    """Convert class names, class numbers or one-hot rows into class indices.

    Raises:
        DataError: A label is missing or is not a class of the output.
    """
    import numpy as np

    count = output.shape[-1]
    if labels.ndim == 2 and count > 1 and labels.shape[1] == count and np.isin(labels, (0, 1)).all():
        return np.asarray(labels.argmax(axis=1))
    names = {name: index for index, name in enumerate(output.classes)}
    names |= {_normalize(name): index for name, index in names.items() if _normalize(name) not in names}
    texts = [_label_text(label) for label in labels.ravel().tolist()]
    indices = [names.get(text, names.get(_normalize(text))) for text in texts]
    if names and None not in indices:
        return np.array(indices).reshape(labels.shape)
    if labels.dtype.kind not in "biuf":
        row = indices.index(None) if names else 0
        if not texts[row]:
            raise DataError(f"--labels: row {row} has none")
        known = (
            f"the classes of output '{output.name}' are {format_names(output.classes)}"
            if names
            else f"the manifest does not name the classes of output '{output.name}'; write them into its `classes`, in "
            "the order in which the models put them out"
        )
        raise DataError(f"--labels: '{' '.join(texts[row].split())[:40]}' in row {row}: {known}")
    most = max(count, 2)  # a single probability is that of the positive class
    if labels.min() == 1 and labels.max() == most and (labels == np.trunc(labels)).all():
        note(f"labels are numbers from 1 to {most}: 1 is taken for the first class")
        labels = labels - 1
    for row, label in enumerate(labels.ravel().tolist()):
        if label != label:
            raise DataError(f"--labels: row {row} has none")
        if label != int(label) or not 0 <= label < most:
            raise DataError(
                f"--labels: {label:g} in row {row}; output '{output.name}' has the classes 0 to {most - 1}. If "
                "they are called otherwise, write their names into its `classes`"
            )
    return labels.astype(np.int64)


def check_zero_based(targets: Array, predictions: Array) -> None:
    """Detect one-based labels from the predictions, which is necessary if the last class never occurs.

    Raises:
        DataError: The predictions match far better with every label decremented.
    """
    predicted = predictions.argmax(axis=-1)
    as_written, shifted = float((predicted == targets).mean()), float((predicted == targets - 1).mean())
    if predictions.shape[-1] > 1 and targets.min() > 0 and shifted > 0.5 > 2 * as_written:
        raise DataError(
            f"--labels: {as_written:.0%} of the answers are right, and {shifted:.0%} if 1 is the first class; "
            "subtract 1 from each label"
        )


def _reshape_labels(labels: Array, shape: tuple[int, ...]) -> Array:
    """Reshape labels, such as a single column, to the shape of the predictions.

    Raises:
        DataError: The sizes differ.
    """
    if labels.size != math.prod(shape):
        raise DataError(f"--labels: got shape {list(labels.shape)}, the answers have {list(shape)}")
    return labels.reshape(shape)


def to_numeric_targets(labels: Array, shape: tuple[int, ...], output: TensorSpec) -> Array:
    """Convert labels into floats with the shape of the predictions.

    Raises:
        DataError: A label is missing or not numeric, or the sizes differ.
    """
    import numpy as np

    if labels.dtype.kind not in "biuf":
        raise DataError(f"--labels: got text ('{str(labels.ravel()[0])[:40]}'), output '{output.name}' holds numbers")
    found = _reshape_labels(labels, shape)
    if np.isnan(labels).any():
        raise DataError(f"--labels: row {int(np.argwhere(np.isnan(labels))[0][0])} has none")
    return found.astype(np.float64)


def to_text_targets(labels: Array, shape: tuple[int, ...]) -> Array:
    """Convert labels into strings with the shape of the predictions.

    Raises:
        DataError: The sizes differ.
    """
    import numpy as np

    found = _reshape_labels(labels, shape)
    return np.array([_label_text(label) for label in found.ravel().tolist()], np.str_).reshape(shape)


def match_member_spelling(targets: Array, members: Array) -> Array:
    """Respell text labels to match the members' outputs in case and Unicode normalization."""
    import numpy as np

    produced = set(members.ravel().tolist())
    spellings = {_normalize(text): text for text in sorted(produced)}
    respelled = [
        text if text in produced else spellings.get(_normalize(text), text) for text in targets.ravel().tolist()
    ]
    if unseen := sorted(set(respelled) - produced):
        note(f"labels that no member ever gives: {format_names(unseen)}")
    return np.array(respelled, np.str_).reshape(targets.shape)


def encode_text_output(output: TensorSpec, arrays: Arrays) -> tuple[TensorSpec, dict[str, Array]]:
    """Encode a text output and its arrays as integers: each text's index in sorted order."""
    import numpy as np

    _, indices = np.unique(np.concatenate([array.ravel() for array in arrays.values()]), return_inverse=True)
    ends = np.cumsum([array.size for array in arrays.values()])[:-1]
    parts = zip(arrays.items(), np.split(indices.ravel(), ends), strict=True)
    numbers_ = {name: part.astype(np.int64).reshape(array.shape) for (name, array), part in parts}
    return output.model_copy(update={"datatype": Datatype.INT64, "max_bytes": None}), numbers_


def _label_text(label: object) -> str:
    """Format a label; 3.0 becomes 3, because a column with missing values is parsed as floats."""
    return str(int(label)) if isinstance(label, float) and label.is_integer() else str(label).strip()


def _normalize(name: str) -> str:
    """Case-fold and NFKC-normalize a name; macOS stores accents as combining characters."""
    return unicodedata.normalize("NFKC", name).strip().casefold()


@dataclass(frozen=True)
class HeldOutSet:
    """Evaluation data that no member was trained on."""

    arrays: Mapping[str, Array]
    """The rows, by input name."""
    labels: Array | None
    """The targets if `is_converted`, otherwise the labels as read."""
    is_converted: bool

    def targets(self, spec: EnsembleSpec, shape: tuple[int, ...]) -> Array | None:
        """Return the targets for predictions of this shape.

        Raises:
            DataError: A label is not a possible value of the output.
        """
        if self.labels is None or self.is_converted:
            return self.labels
        return to_targets(
            self.labels, evaluated_output(spec), shape, scored=has_class_scores(spec, evaluated_output(spec))
        )


def read_held_out(ensemble: InferenceEnsemble, data: Path, labels: str | None, options: DataOptions) -> HeldOutSet:
    """Read a data file as the ensemble's inputs, with its labels.

    Raises:
        DataError: The data is unreadable, does not match the inputs or is too large, or a label is invalid.
    """
    spec = ensemble.spec
    parsed, raw_labels = read_rows(data, options.text_format, text_columns_for(spec.inputs, exclude=labels)), None
    if labels is not None:
        parsed, raw_labels = split_labels(parsed, labels, options.text_format)
    server = _expected_server(ensemble)
    arrays, rows = validate_inputs(server, to_inputs(parsed, server, options)[0])
    _check_size(spec, rows)
    if raw_labels is None:
        return HeldOutSet(arrays, None, is_converted=True)
    output = evaluated_output(spec)
    known = labelled_rows(raw_labels, rows, _missing_label_values(output))
    arrays = {name: array[known] for name, array in arrays.items()}
    if not output.fixed:
        return HeldOutSet(arrays, raw_labels[known], is_converted=False)
    raw_labels = raw_labels.copy()
    raw_labels[~known] = raw_labels[known][0]  # keep the file's row numbers in error messages
    targets = to_targets(raw_labels, output, (rows, *output.shape), scored=has_class_scores(spec, output))
    return HeldOutSet(arrays, targets[known], is_converted=True)


def _missing_label_values(output: TensorSpec) -> Collection[str]:
    """Return the texts that denote a missing label, except class names such as `none`."""
    return {""} if output.text else MISSING_VALUES - {name.lower() for name in output.classes}


def evaluated_output(spec: EnsembleSpec) -> TensorSpec:
    """Return the output to evaluate: the first with class scores, or else the first."""
    return next((output for output in spec.outputs if has_class_scores(spec, output)), spec.outputs[0])


def has_class_scores(spec: EnsembleSpec, output: TensorSpec) -> bool:
    """Return whether an output holds class scores."""
    return spec.combination.of(output, spec.outputs).predictions is not Predictions.VALUES


def _expected_server(ensemble: InferenceEnsemble) -> ServedModel:
    """Return the metadata that the ensemble will report once it is served."""
    inputs = (
        TensorMetadata(x.name, x.datatype, x.shape, x.max_length, x.max_bytes, tuple(x.examples))
        for x in ensemble.spec.inputs
    )
    return ServedModel("", ensemble.metadata.name, tuple(inputs), 1, None)


def _check_size(spec: EnsembleSpec, rows: int) -> None:
    held = rows * len(spec.members) * sum(output.row_bytes for output in spec.outputs)
    if held > _MAX_OUTPUT_BYTES:
        most = rows * _MAX_OUTPUT_BYTES // held
        raise DataError(f"data: {rows:,} rows are more than can be evaluated at once; send at most {most:,}")
