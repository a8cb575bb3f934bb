"""What is right for each row: from a column or a file of labels to classes by their number, or to numbers."""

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
from ensemble_operator.cli.output import note
from ensemble_runtime.config import Datatype, Predictions, TensorSpec

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Array = NDArray[Any]
    Arrays = Mapping[str, Array]


_MAX_LISTED = 8


def split_labels(found: Arrays | ImageFolder, labels: str, spelling: TextFormat) -> tuple[Arrays | ImageFolder, Array]:
    """The rows without their labels, and these: a column of the data, or a file with one.

    Raises:
        DataError: There is neither, or the file does not say what belongs to which row.
    """
    if not isinstance(found, ImageFolder):
        known = [name for name in found if name == labels] or [n for n in found if _normalize(n) == _normalize(labels)]
        if len(known) == 1:
            return {name: array for name, array in found.items() if name != known[0]}, found[known[0]]
    if not Path(labels).is_file():
        has = (
            "images have no columns" if isinstance(found, ImageFolder) else f"the data has {_format_names(list(found))}"
        )
        raise DataError(f"--labels: '{labels}' is neither a column nor a file; {has}")
    read = read_rows(Path(labels), spelling)
    if isinstance(read, ImageFolder):
        raise DataError(f"--labels: {labels} is a folder; expected a file with a label for each row")
    if isinstance(found, ImageFolder) and len(read) == 2:
        return found, _labels_by_file_name(found.names, list(read.values()), labels)
    if len(read) != 1:
        raise DataError(
            f"--labels: {labels} has {_format_names(list(read))}; expected one column, with a label for each row; remove the "
            "others"
        )
    ((name, column),) = read.items()
    rows = (
        len(found.names)
        if isinstance(found, ImageFolder)
        else max((len(x) for x in found.values() if x.ndim), default=0)
    )
    if name and len(column) == rows - 1:
        raise DataError(
            f"--labels: {labels} has {len(column):,} labels for {rows:,} rows; its first line, '{name}', counts as the "
            "column's name. If it is a label, put a line with a name above it"
        )
    return found, column


def _labels_by_file_name(names: Sequence[str], columns: Sequence[Array], source: str) -> Array:
    """Labels of images, from a table of their names beside the labels, in whatever order."""
    import numpy as np

    for files, labels in (columns, columns[::-1]):
        told = dict(zip(map(str, files.tolist()), labels.tolist(), strict=True))
        if all(name in told or Path(name).name in told for name in names):
            return np.array([told[name] if name in told else told[Path(name).name] for name in names])
    lacking = next(name for name in names if not any(name in map(str, column.tolist()) for column in columns))
    raise DataError(f"--labels: {source} does not say what '{lacking}' is")


def labelled_rows(labels: Array, rows: int, gaps: Collection[str]) -> Array:
    """Of which rows it is known what is right.

    Args:
        labels: Of each row.
        rows: How many there are.
        gaps: Texts that say nothing, in lower case.

    Raises:
        DataError: There are not as many labels as rows, or no row has one.
    """
    import numpy as np

    if len(labels) != rows:
        raise DataError(f"--labels: got {len(labels):,} labels for {rows:,} rows")
    known = ~np.array([_is_missing(label, gaps) for label in labels.ravel().tolist()]).reshape(rows, -1).any(axis=1)
    if not known.any():
        raise DataError("--labels: no row has one")
    if not known.all():
        note(f"{rows - known.sum():,} of {rows:,} rows have no label, and are left out")
    return np.asarray(known)


def _is_missing(label: object, gaps: Collection[str]) -> bool:
    """Whether nothing is said, as by NaN."""
    return label.strip().lower() in gaps if isinstance(label, str) else label is None or label != label


def to_targets(labels: Array, output: TensorSpec, shape: tuple[int, ...], *, scored: bool) -> Array:
    """Labels as what an output is compared with: classes by their number, text, or numbers.

    Args:
        labels: As they were written.
        output: What they are right for.
        shape: Of the answers.
        scored: Whether the output has scores of classes, along its last axis.

    Raises:
        DataError: One is nothing that the output could put out.
    """
    if output.text:
        return to_text_targets(labels, shape)
    if scored:
        return _reshape_labels(to_class_indices(labels, output), shape[:-1])
    return to_numeric_targets(labels, shape, output)


def to_class_indices(labels: Array, output: TensorSpec) -> Array:
    """Labels as places among an output's classes: their names, their numbers, or a column a class.

    Raises:
        DataError: One is no class of the output, or missing; the message says what would make it one.
    """
    import numpy as np

    count = output.shape[-1]
    if labels.ndim == 2 and count > 1 and labels.shape[1] == count and np.isin(labels, (0, 1)).all():
        return np.asarray(labels.argmax(axis=1))
    names = {name: place for place, name in enumerate(output.classes)}
    names |= {_normalize(name): place for name, place in names.items() if _normalize(name) not in names}
    texts = [_label_text(label) for label in labels.ravel().tolist()]
    places = [names.get(text, names.get(_normalize(text))) for text in texts]
    if names and None not in places:
        return np.array(places).reshape(labels.shape)
    if labels.dtype.kind not in "biuf":
        row = places.index(None) if names else 0
        if not texts[row]:
            raise DataError(f"--labels: row {row} has none")
        known = (
            f"the classes of output '{output.name}' are {_format_names(output.classes)}"
            if names
            else f"the manifest does not name the classes of output '{output.name}'; write them into its `classes`, in "
            "the order in which the models put them out"
        )
        raise DataError(f"--labels: '{' '.join(texts[row].split())[:40]}' in row {row}: {known}")
    most = max(count, 2)  # a lone probability is that of the second of two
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


def check_zero_based(truth: Array, answers: Array) -> None:
    """Look whether labels count from 1: where none is of the last class, only the answers tell.

    Raises:
        DataError: They fit far better so.
    """
    said = answers.argmax(axis=-1)
    as_written, shifted = float((said == truth).mean()), float((said == truth - 1).mean())
    if answers.shape[-1] > 1 and truth.min() > 0 and shifted > 0.5 > 2 * as_written:
        raise DataError(
            f"--labels: {as_written:.0%} of the answers are right, and {shifted:.0%} if 1 is the first class; "
            "subtract 1 from each label"
        )


def _reshape_labels(labels: Array, shape: tuple[int, ...]) -> Array:
    """Labels in the shape that says what belongs to which answer, e.g. those of a column of one.

    Raises:
        DataError: They are not so many.
    """
    if labels.size != math.prod(shape):
        raise DataError(f"--labels: got shape {list(labels.shape)}, the answers have {list(shape)}")
    return labels.reshape(shape)


def to_numeric_targets(labels: Array, shape: tuple[int, ...], output: TensorSpec) -> Array:
    """Labels as numbers of the answers' shape.

    Raises:
        DataError: They are no numbers, or not of that shape.
    """
    import numpy as np

    if labels.dtype.kind not in "biuf":
        raise DataError(f"--labels: got text ('{str(labels.ravel()[0])[:40]}'), output '{output.name}' holds numbers")
    found = _reshape_labels(labels, shape)
    if np.isnan(labels).any():
        raise DataError(f"--labels: row {int(np.argwhere(np.isnan(labels))[0][0])} has none")
    return found.astype(np.float64)


def to_text_targets(labels: Array, shape: tuple[int, ...]) -> Array:
    """Labels as text of the answers' shape.

    Raises:
        DataError: They are not so many.
    """
    import numpy as np

    found = _reshape_labels(labels, shape)
    return np.array([_label_text(label) for label in found.ravel().tolist()], np.str_).reshape(shape)


def match_member_spelling(truth: Array, members: Array) -> Array:
    """Labels of text as the members write them, whatever their case and encoding."""
    import numpy as np

    said = set(members.ravel().tolist())
    spelt = {_normalize(text): text for text in sorted(said)}
    found = [text if text in said else spelt.get(_normalize(text), text) for text in truth.ravel().tolist()]
    if never := sorted(set(found) - said):
        note(f"labels that no member ever gives: {_format_names(never)}")
    return np.array(found, np.str_).reshape(truth.shape)


def encode_text_output(output: TensorSpec, arrays: Arrays) -> tuple[TensorSpec, dict[str, Array]]:
    """An output of text, and what was said there, as one of whole numbers: the places of the texts in the alphabet."""
    import numpy as np

    _, places = np.unique(np.concatenate([array.ravel() for array in arrays.values()]), return_inverse=True)
    ends = np.cumsum([array.size for array in arrays.values()])[:-1]
    parts = zip(arrays.items(), np.split(places.ravel(), ends), strict=True)
    numbers_ = {name: part.astype(np.int64).reshape(array.shape) for (name, array), part in parts}
    return output.model_copy(update={"datatype": Datatype.INT64, "max_bytes": None}), numbers_


def _label_text(label: object) -> str:
    """As a person writes it: 3 also where a column with a gap made 3.0 of it."""
    return str(int(label)) if isinstance(label, float) and label.is_integer() else str(label).strip()


def _normalize(name: str) -> str:
    """Without case, and in one encoding: a Mac writes accents apart from their letters."""
    return unicodedata.normalize("NFKC", name).strip().casefold()


def _format_names(names: Sequence[str]) -> str:
    return ", ".join(names[:_MAX_LISTED]) + (
        f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    )


# Held-out rows and what is right for them, checked before members are fetched, measured and served.


_MAX_OUTPUT_BYTES = 4 * 2**30
"""Of what members put out: it is held in memory twice."""


@dataclass(frozen=True)
class HeldOutSet:
    """Rows that no member was trained on."""

    arrays: Mapping[str, Array]
    """By input."""
    labels: Array | None
    """What is right for each row, as it was written; or, where `known`, as answers are compared with it."""
    known: bool

    def truth(self, spec: EnsembleSpec, shape: tuple[int, ...]) -> Array | None:
        """What is right, for answers of this shape.

        Raises:
            DataError: A label is none that the output could put out.
        """
        if self.labels is None or self.known:
            return self.labels
        return to_targets(
            self.labels, evaluated_output(spec), shape, scored=has_class_scores(spec, evaluated_output(spec))
        )


def read_held_out(ensemble: InferenceEnsemble, data: Path, labels: str | None, reading: DataOptions) -> HeldOutSet:
    """The rows of a file as an ensemble takes them.

    Raises:
        DataError: They cannot be read, do not fit, or are too many, or a label is none.
    """
    spec = ensemble.spec
    found, written = read_rows(data, reading.spelling, text_columns_for(spec.inputs, but=labels)), None
    if labels is not None:
        found, written = split_labels(found, labels, reading.spelling)
    server = _expected_server(ensemble)
    arrays, rows = validate_inputs(server, to_inputs(found, server, reading)[0])
    _check_size(spec, rows)
    if written is None:
        return HeldOutSet(arrays, None, known=True)
    output = evaluated_output(spec)
    known = labelled_rows(written, rows, _missing_label_values(output))
    arrays = {name: array[known] for name, array in arrays.items()}
    if not output.fixed:
        return HeldOutSet(arrays, written[known], known=False)
    written = written.copy()
    written[~known] = written[known][0]  # so that messages count the rows as the file does
    truth = to_targets(written, output, (rows, *output.shape), scored=has_class_scores(spec, output))
    return HeldOutSet(arrays, truth[known], known=True)


def _missing_label_values(output: TensorSpec) -> Collection[str]:
    """What a table says where a label is missing: `none` may be the name of a class."""
    return {""} if output.text else MISSING_VALUES - {name.lower() for name in output.classes}


def evaluated_output(spec: EnsembleSpec) -> TensorSpec:
    """The output that says the most: scores of classes, where there are any."""
    return next((output for output in spec.outputs if has_class_scores(spec, output)), spec.outputs[0])


def has_class_scores(spec: EnsembleSpec, output: TensorSpec) -> bool:
    """Whether an output has scores of classes."""
    return spec.combination.of(output, spec.outputs).predictions is not Predictions.VALUES


def _expected_server(ensemble: InferenceEnsemble) -> ServedModel:
    """What the ensemble will take once it is served."""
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
