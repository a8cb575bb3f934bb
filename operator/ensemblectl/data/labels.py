"""Reads held-out data and its labels, and validates both before any model is fetched or served."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import compress
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_runtime.config import Combination, Datatype, OutputKind, Predictions, TensorSpec
from ensemble_runtime.config.combining.rules import TRANSFORM_RULE, rule_traits
from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.config.transforms.spec import has_postprocess, keeps_outputs
from ensemble_runtime.data.tables.columns import find_columns, normalize_name
from ensemble_runtime.data.tables.parsing import MISSING_VALUES, parse_number
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.inference import is_ragged, validate_inputs
from ensemblectl.clients.gateway.server import describe_model
from ensemblectl.data.annotations import BoxLabels, read_box_labels, read_masks
from ensemblectl.data.files import TextFormat, find_sources, read_rows, read_selected
from ensemblectl.data.images import ImageFolder
from ensemblectl.data.inputs import DataOptions, to_inputs
from ensemblectl.data.items import list_items, to_file_inputs, to_image_folder
from ensemblectl.data.path_columns import convert_table
from ensemblectl.data.readers.values import fill_gaps
from ensemblectl.util.messages import format_names, note

Array = NDArray[Any]
Arrays = Mapping[str, Array]
_Declaration = TypeVar("_Declaration", TensorSpec, Combination)


MAX_OUTPUT_BYTES = 4 * 2**30
"""Limit on the total size of the members' outputs, which are held in memory twice."""
_BINARY_WORDS = (("false", "true"), ("no", "yes"), ("n", "y"), ("negative", "positive"), ("neg", "pos"), ("-1", "1"))
"""Common names of the negative and the positive class."""
_MAX_CLASSES = 65536
_VOID_LABELS = (255, -1, -100)
"""Mask values that datasets use for unlabelled pixels."""


def split_labels(
    parsed: Arrays | ImageFolder, labels: str, text_format: TextFormat, classes: Sequence[str] = (), *, width: int = 1
) -> tuple[Arrays | ImageFolder, Array]:
    """Return the data without its labels, and the labels.

    Args:
        parsed: The data.
        labels: A column, several columns separated by commas, a file, or a folder of masks.
        text_format: How text files are read.
        classes: The names by which several label columns are ordered.
        width: The number of label columns that the output may have, besides one.

    Raises:
        DataError: There is no such column or file, or the labels cannot be matched to the rows.
    """
    if not isinstance(parsed, ImageFolder):
        columns = {name: parsed[name] for name in find_label_columns(labels, parsed)}
        if columns:
            return {k: v for k, v in parsed.items() if k not in columns}, _stack_columns(columns, classes)
    if Path(labels).is_dir():
        return parsed, read_masks(Path(labels), parsed)
    if not Path(labels).is_file():
        raise DataError(f"--labels: '{labels}' is neither a column nor a file; images have no columns")
    read = read_rows(Path(labels), text_format, partial(_needs_text, classes))
    assert not isinstance(read, ImageFolder)
    if isinstance(parsed, ImageFolder) and len(read) > 1 and any(x.dtype.kind in "OU" for x in read.values()):
        read = _order_by_file_name(parsed.names, read, labels)
    if len(read) not in (1, width) and not (classes and len(find_columns(classes, read)) == len(classes)):
        expected = "one column" if width == 1 else f"1 or {width} columns"
        raise DataError(f"--labels: {labels} has {format_names(read)}; expected {expected}; remove the others")
    name, column = next(iter(read)), _stack_columns(read, classes)
    sizes = [len(parsed.names)] if isinstance(parsed, ImageFolder) else [len(x) for x in parsed.values() if x.ndim]
    if name and len(read) == 1 and len(column) + 1 == max(sizes, default=0):
        raise DataError(
            f"--labels: {labels} has {len(column):,} labels for {max(sizes):,} rows; its first line, '{name}', was "
            "read as a header. If it is a label, add a header line"
        )
    return parsed, column


def _needs_text(classes: Sequence[str], column: str | None) -> bool:
    """Return whether labels such as 1, 2 and None must stay text, because as numbers one class would be missing."""
    if column is None or column in classes or "," in column:  # there is a column for each class
        return False
    numbers = [parse_number(name, ".") for name in classes]
    are_missing = {math.isnan(number) for number in numbers if number is not None}
    return are_missing == {True, False}


def find_label_columns(labels: str | None, names: Collection[str]) -> list[str]:
    """Return the columns that `--labels` names, or none if it is a file or a folder.

    Raises:
        DataError: There is no such column or file.
    """
    if labels is None:
        return []
    for wanted in ([labels], [name.strip() for name in labels.split(",")]):
        matches = find_columns(wanted, names)
        if len(matches) == len(wanted):
            return [matches[name] for name in wanted]
    if not Path(labels).exists():
        raise DataError(f"--labels: '{labels}' is neither a column nor a file; the data has {format_names(names)}")
    return []


def _stack_columns(columns: Arrays, classes: Sequence[str]) -> Array:
    """Return a single column, or several side by side: in the order of the classes if they have those names."""
    columns = {name: fill_gaps(column) for name, column in columns.items()}
    if len(columns) == 1:
        return next(iter(columns.values()))
    found = find_columns(classes, columns)
    if found and len(found) < len(classes):
        raise DataError(f"--labels: no column for {format_names(name for name in classes if name not in found)}")
    if not found:
        note(f"label columns are taken by position: {format_names(columns)}")
    if len({column.shape for column in columns.values()}) > 1:
        raise DataError(f"--labels: {format_names(columns)} differ in shape; expected one value per row in each")
    order = [found[name] for name in classes] if found else list(columns)
    return np.stack([columns[name] for name in order], axis=1)


def _order_by_file_name(names: Sequence[str], table: Arrays, source: str) -> Arrays:
    """Return a table without its column of file names, with one row for each image."""
    unlabelled = list(names)
    for key, files in table.items():
        rows = {str(file): row for row, file in enumerate(files.tolist())}
        found = {n: next((rows[k] for k in (n, Path(n).name, Path(n).stem) if k in rows), -1) for n in names}
        if not (missing := [name for name in names if found[name] < 0]):
            return {name: column[list(found.values())] for name, column in table.items() if name != key}
        unlabelled = min(unlabelled, missing, key=len)
    raise DataError(f"--labels: {source} has no label for '{unlabelled[0]}'")


def _find_labelled_rows(labels: Array, rows: int, output: TensorSpec) -> Array:
    """Return a mask of the rows whose label is not None, NaN, or a text that denotes a missing value.

    Raises:
        DataError: The numbers of labels and rows differ, or no row has a label.
    """
    if len(labels) != rows:
        raise DataError(f"--labels: got {len(labels):,} labels for {rows:,} rows")
    if labels.dtype.kind in "biuf":
        absent = np.isnan(labels)
    else:
        # A class may be named `none`, and a set of labels may be empty.
        valid = {name.lower() for name in output.classes} | ({""} if output.kind is OutputKind.MULTI_LABEL else set())
        missing = {""} if output.text else MISSING_VALUES - valid
        values = labels.ravel().tolist()
        absent = np.array([x.strip().lower() in missing if isinstance(x, str) else x is None or x != x for x in values])
    known = ~absent.reshape(rows, -1).any(axis=1)
    if not known.any():
        raise DataError("--labels: no row has a label")
    if not known.all():
        note(f"{rows - known.sum():,} of {rows:,} rows have no label and are skipped")
    return np.asarray(known)


def to_targets(labels: Array, output: TensorSpec, shape: tuple[int, ...], *, scored: bool) -> Array:
    """Convert labels into the targets that an output is scored against: class indices, multi-hot, text or numbers.

    Args:
        labels: The labels as read.
        output: The evaluated output.
        shape: The shape of the predictions.
        scored: Whether the output holds class scores.

    Raises:
        DataError: A label is not a possible value of the output.
    """
    axis = 1 + output.axis_index
    positions = (*shape[:axis], *shape[axis + 1 :])
    if output.text:
        return to_text_targets(labels, shape)
    if output.kind is OutputKind.MULTI_LABEL:
        return _to_multi_hot(labels, output, shape)
    if output.kind is OutputKind.SEGMENTATION:
        return _to_masks(labels, output, shape, shape if output.labels else positions)
    if scored:
        hint = "; for a mask, set the output's `kind: Segmentation`" if len(shape) > 3 and not output.kind else ""
        return _reshape_labels(
            to_class_indices(labels, output.model_copy(update={"shape": shape[1:]})), positions, hint
        )
    has_extra_axis = output.kind in (OutputKind.QUANTILES, OutputKind.MEAN_VARIANCE)
    return to_numeric_targets(labels, positions if has_extra_axis else shape, output)


def _to_multi_hot(labels: Array, output: TensorSpec, shape: tuple[int, ...]) -> Array:
    """Convert 0/1 indicators, or texts such as ``cat|dog``, into booleans with the labels on the last axis."""
    if labels.dtype.kind not in "biuf" and labels.ndim == 1 and len(output.shape) == 1:
        names = {normalize_name(name): i for i, name in enumerate(output.classes or map(str, range(shape[1])))}
        hot = np.zeros((len(labels), shape[1]), np.bool_)
        for row, text in enumerate(map(normalize_name, labels.tolist())):
            parts = [part.strip(" '\"") for part in re.split(r"[|;,]", text.strip("[]()"))]
            for word in (word for part in parts for word in ([part] if part in names else part.split())):
                if word not in names:
                    raise DataError(f"--labels: got '{word[:40]}' in row {row}, expected one of {format_names(names)}")
                hot[row, names[word]] = True
        return hot
    if labels.dtype.kind not in "biuf" or not np.isin(labels, (0, 1)).all():
        raise DataError(f"--labels: output '{output.name}' is multi-label; expected a 0 or 1 for each label")
    return np.moveaxis(_reshape_labels(labels, shape), 1 + output.axis_index, -1).astype(np.bool_)


def _to_masks(labels: Array, output: TensorSpec, shape: tuple[int, ...], positions: tuple[int, ...]) -> Array:
    """Convert masks of class indices, or one-hot masks, into class indices with -1 for unlabelled pixels."""
    if labels.dtype.kind not in "biuf" or (labels != np.trunc(labels)).any():
        raise DataError(f"--labels: output '{output.name}' is a segmentation; expected masks of class numbers")
    count = len(output.classes) if output.labels else max(2, shape[1 + output.axis_index])
    if labels.shape == shape and labels.size > math.prod(positions):
        labels = labels.argmax(axis=1 + output.axis_index)
    masks = _reshape_labels(labels, positions).astype(np.int32)
    if count <= 2 and masks.max() == 255 and np.isin(masks, (0, 255)).all():
        note("the masks hold 0 and 255: 255 is taken as class 1")
        masks //= 255
    if (void := np.isin(masks, [value for value in _VOID_LABELS if not 0 <= value < count])).any():
        note(f"{void.mean():.1%} of the pixels have the value {masks[void][0]} and are ignored as unlabelled")
    if (invalid := ~void & ((masks < 0) | (masks >= (count or _MAX_CLASSES)))).any():
        row, most = np.argwhere(invalid)[0][0], (count or _MAX_CLASSES) - 1
        raise DataError(f"--labels: got {masks[invalid][0]} in row {row}, expected the classes 0 to {most}")
    return np.where(void, -1, masks)


def to_class_indices(labels: Array, output: TensorSpec) -> Array:
    """Convert class names, class numbers or one-hot rows into class indices.

    Raises:
        DataError: A label is missing or is not a class of the output.
    """
    count = max(2, output.shape[output.axis_index] if output.shape else 1)  # one probability stands for two classes
    if len(output.shape) <= 1 and labels.shape[1:] == (count,) and np.isin(labels, (0, 1)).all():
        if (several := labels.sum(axis=1) != 1).any():
            raise DataError(
                f"--labels: row {several.argmax()} has {labels[several][0].sum():g} classes, expected 1; if a row can "
                f"have several, set `kind: MultiLabel` on output '{output.name}'"
            )
        return np.asarray(labels.argmax(axis=1))
    names = {name: index for index, name in enumerate(output.classes)}
    names |= {normalize_name(name): index for name, index in names.items() if normalize_name(name) not in names}
    texts = [_label_text(label) for label in labels.ravel().tolist()]
    indices = [names.get(text, names.get(normalize_name(text))) for text in texts]
    if names and None not in indices:
        return np.array(indices).reshape(labels.shape)
    words = {normalize_name(text) for text in set(texts)}
    is_unnamed_binary = count == 2 and (not names or names.keys() == {"0", "1"})
    if is_unnamed_binary and words != {"1"}:
        for negative, positive in _BINARY_WORDS:
            if words <= {negative, positive}:
                note(f"label '{positive}' is taken as the positive class")
                return np.array([normalize_name(text) == positive for text in texts], np.int64).reshape(labels.shape)
    if labels.dtype.kind not in "biuf":
        row = indices.index(None) if names else 0
        if not texts[row]:
            raise DataError(f"--labels: row {row} has no label")
        known = (
            f"the classes of output '{output.name}' are {format_names(output.classes)}"
            if names
            else f"output '{output.name}' has no class names; list them in its `classes`, in the models' order"
        )
        raise DataError(f"--labels: '{' '.join(texts[row].split())[:40]}' in row {row}: {known}")
    if labels.min() == 1 and labels.max() == count and (labels == np.trunc(labels)).all():
        note(f"the labels range from 1 to {count}: 1 is taken as the first class")
        labels = labels - 1
    for row, label in enumerate(labels.ravel().tolist()):
        if label != label:
            raise DataError(f"--labels: row {row} has no label")
        if not 0 <= label < count or label != int(label):
            raise DataError(
                f"--labels: {label:g} in row {row}; output '{output.name}' has the classes 0 to {count - 1}. List "
                "other class names in its `classes`, or set `kind: Regression` if it is not a classifier"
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
            f"--labels: {as_written:.0%} of the predictions are correct, but {shifted:.0%} if 1 is the first class; "
            "subtract 1 from each label"
        )


def _reshape_labels(labels: Array, shape: tuple[int, ...], hint: str = "") -> Array:
    """Reshape labels, such as a single column or flattened rows, to the shape of the predictions.

    Raises:
        DataError: The sizes differ, or the axes are in another order.
    """
    found, expected = ([size for size in sizes[1:] if size != 1] for sizes in (labels.shape, shape))
    if labels.size != math.prod(shape) or (len(found) > 1 and found != expected):
        raise DataError(f"--labels: got shape {list(labels.shape)}, expected {list(shape)}{hint}")
    return labels.reshape(shape)


def to_numeric_targets(labels: Array, shape: tuple[int, ...], output: TensorSpec) -> Array:
    """Convert labels into floats with the shape of the predictions.

    Raises:
        DataError: A label is missing or not numeric, or the sizes differ.
    """
    if labels.dtype.kind not in "biuf":
        raise DataError(f"--labels: got text ('{str(labels.ravel()[0])[:40]}'), expected numbers for '{output.name}'")
    found = _reshape_labels(labels, shape)
    if not np.isfinite(labels).all():
        raise DataError(f"--labels: row {int(np.argwhere(~np.isfinite(labels))[0][0])} has no finite label")
    return found.astype(np.float64)


def to_text_targets(labels: Array, shape: tuple[int, ...]) -> Array:
    """Convert labels into strings with the shape of the predictions.

    Raises:
        DataError: The sizes differ.
    """
    found = _reshape_labels(labels, shape)
    return np.array([_label_text(label) for label in found.ravel().tolist()], np.str_).reshape(shape)


def match_member_spelling(targets: Array, members: Array) -> Array:
    """Respell text labels to match the members' outputs in case and Unicode normalization."""
    produced = set(members.ravel().tolist())
    spellings = {normalize_name(text): text for text in sorted(produced)}
    respelled = [
        text if text in produced else spellings.get(normalize_name(text), text) for text in targets.ravel().tolist()
    ]
    if unseen := sorted(set(respelled) - produced):
        note(f"labels that no member predicts: {format_names(unseen)}")
    return np.array(respelled, np.str_).reshape(targets.shape)


def encode_text_output(output: TensorSpec, arrays: Arrays) -> tuple[TensorSpec, dict[str, Array], list[str]]:
    """Encode a text output and its arrays as integers: each text's index in the sorted texts, which come last."""
    texts, indices = np.unique(np.concatenate([array.ravel() for array in arrays.values()]), return_inverse=True)
    ends = np.cumsum([array.size for array in arrays.values()])[:-1]
    parts = zip(arrays.items(), np.split(indices.ravel(), ends), strict=True)
    numbers_ = {name: part.astype(np.int64).reshape(array.shape) for (name, array), part in parts}
    return output.model_copy(update={"datatype": Datatype.INT64, "max_bytes": None}), numbers_, texts.tolist()


def _label_text(label: object) -> str:
    """Format a label; 3.0 becomes 3, because a column with missing values is parsed as floats."""
    return str(int(label)) if isinstance(label, float) and label.is_integer() else str(label).strip()


@dataclass(frozen=True)
class HeldOutSet:
    """Evaluation data that no member was trained on."""

    arrays: Mapping[str, Array]
    """The rows, by input name."""
    labels: Array | BoxLabels | None
    """The targets if `is_converted`, otherwise the labels as read."""
    is_converted: bool
    output: TensorSpec
    """The evaluated output."""
    files: ImageFolder | None = None
    """The file of each row, if the rows are files."""

    def targets(self, spec: EnsembleSpec, predictions: Array) -> Array | None:
        """Return the targets for the ensemble's predictions.

        Raises:
            DataError: A label is not a possible value of the output.
        """
        if isinstance(self.labels, BoxLabels):
            return self.labels.to_targets(self.output, next(iter(self.arrays.values())), predictions)
        if self.labels is None or self.is_converted:
            return self.labels
        return to_targets(self.labels, self.output, predictions.shape, scored=has_class_scores(spec, self.output))


def read_held_out(
    ensemble: InferenceEnsemble, data: Path, labels: str | None, options: DataOptions, target: str | None = None
) -> HeldOutSet:
    """Read a data file as the ensemble's inputs, with the labels for the output `target` or the default output.

    Raises:
        DataError: The data is unreadable, does not match the inputs or is too large, or a label is invalid.
    """
    spec = with_item_outputs(ensemble.spec)
    output = evaluated_output(spec, target)
    if labels is not None and output.kind is OutputKind.EMBEDDING:
        raise DataError(f"--labels: output '{output.name}' is an embedding, which has no labels; omit the option")
    server = describe_model(ensemble.metadata.name, ensemble.spec)
    items = list_items([str(data)], server, options)
    schema = TableSchema(
        server.inputs,
        options.columns,
        cache(note),
        find_labels=partial(find_label_columns, labels),
        has_text_labels=_needs_text(output.classes, labels),
    )
    parsed = to_image_folder(items) if items else read_selected(find_sources(data), schema, options.text_format)
    parsed, found = _read_labels(parsed, labels, output, options.text_format)

    inputs: Arrays
    if items:
        inputs = to_file_inputs(items, server)
    elif isinstance(parsed, ImageFolder):
        inputs, _ = to_inputs(parsed, server, options)
    else:
        inputs = convert_table(schema, server.inputs, parsed)
    arrays, rows = validate_inputs(server, inputs)
    follows_the_item = server.has_varying_results and not keeps_outputs(ensemble.spec)
    if not follows_the_item:  # otherwise only the results show their size
        _check_size(spec, arrays, rows)
    files = parsed if isinstance(parsed, ImageFolder) else None
    if found is None or isinstance(found, BoxLabels):
        return HeldOutSet(arrays, found, True, output, files)
    if not is_ragged(found):
        return keep_labelled_rows(spec, output, arrays, found, files)
    if not follows_the_item:
        raise DataError(f"--labels: the masks in {labels} differ in size; resize them to the size of the output")
    if len(found) != rows:
        raise DataError(f"--labels: got {len(found):,} labels for {rows:,} rows")
    return HeldOutSet(arrays, found, False, output, files)


def _read_labels(
    parsed: Arrays | ImageFolder, labels: str | None, output: TensorSpec, text_format: TextFormat
) -> tuple[Arrays | ImageFolder, Array | BoxLabels | None]:
    if labels is None:
        return parsed, None
    if output.kind is OutputKind.DETECTION:
        return read_box_labels(parsed, labels, text_format, output.classes)
    return split_labels(parsed, labels, text_format, output.classes, width=count_label_columns(output))


def with_item_outputs(spec: EnsembleSpec) -> EnsembleSpec:
    """Return the spec with the outputs of an item in place of a row's, if the transforms change them.

    The result describes what is scored, and cannot be served.
    """
    if keeps_outputs(spec):
        return spec
    outputs = []
    for output in spec.request_signature.outputs:
        fields = {name: getattr(output, name) for name in TensorSpec.model_fields}
        outputs.append(_without_logits(TensorSpec.model_construct(**fields)))
    combination = _without_logits(spec.combination)
    if has_postprocess(spec):  # the rule implies nothing about the results of the user's function
        combination = Combination(rule=TRANSFORM_RULE, predictions=Predictions.VALUES)
    changes = {"outputs": tuple(outputs), "combination": combination, "transforms": None}
    return spec.model_copy(update=changes)


def to_scoring_combination(combination: Combination) -> Combination:
    """Return a rule with which the metrics treat texts as classes, which the rule Transform does not."""
    return combination if rule_traits(combination.rule).combines else Combination(predictions=Predictions.VALUES)


def _without_logits(declaration: _Declaration) -> _Declaration:
    """Declare probabilities, which the combination has made of logits before a transform sees them."""
    if declaration.predictions is not Predictions.LOGITS:
        return declaration
    return declaration.model_copy(update={"predictions": Predictions.PROBABILITIES})


def keep_labelled_rows(
    spec: EnsembleSpec, output: TensorSpec, arrays: Arrays, found: Array, files: ImageFolder | None = None
) -> HeldOutSet:
    """Return the rows that have a label in `found`, with their targets.

    Raises:
        DataError: No row has a label, or a label is invalid.
    """
    rows = len(next(iter(arrays.values())))
    known = _find_labelled_rows(found, rows, output)
    arrays = {name: array[known] for name, array in arrays.items()}
    if files is not None:
        files = ImageFolder(files.folder, tuple(compress(files.files, known)))
    if not output.fixed or has_open_kind(spec, output):
        return HeldOutSet(arrays, found[known], False, output, files)
    found = found.copy()
    found[~known] = found[known][0]  # keep the file's row numbers in error messages
    targets = to_targets(found, output, (rows, *output.shape), scored=has_class_scores(spec, output))
    return HeldOutSet(arrays, targets[known], True, output, files)


def has_open_kind(spec: EnsembleSpec, output: TensorSpec) -> bool:
    """Return whether an output is a number from the user's combine function, whose meaning only its labels show."""
    return output.kind is None and not output.text and not rule_traits(spec.combination.rule).combines


def count_label_columns(output: TensorSpec) -> int:
    """Return the number of columns in a table with one column for each label or value of a row."""
    size = math.prod(output.shape) if output.fixed else 1
    has_extra_axis = output.kind in (OutputKind.QUANTILES, OutputKind.MEAN_VARIANCE)
    return max(1, size // output.shape[output.axis_index]) if has_extra_axis else size


def evaluated_output(spec: EnsembleSpec, target: str | None = None) -> TensorSpec:
    """Return the output named `target`, or else the first with class scores, or else the first.

    An output that depends on another stands for its source, except for a label with a vote of its own.

    Raises:
        DataError: There is no such output.
    """
    by_name = {output.name: output for output in spec.outputs}
    if target is None:
        sources = [output for output in spec.outputs if output.of is None]
        return next((output for output in sources if has_class_scores(spec, output)), sources[0])
    if (output := by_name.get(target)) is None:
        raise DataError(f"--target: got '{target}', expected one of the outputs {format_names(by_name)}")
    if output.kind is OutputKind.LABEL and output.rule is not None:
        datatype = output.datatype if output.text else Datatype.INT64
        return output.model_copy(update={"kind": None, "of": None, "threshold": None, "datatype": datatype})
    return by_name[output.of or target]


def has_class_scores(spec: EnsembleSpec, output: TensorSpec) -> bool:
    """Return whether an output holds class scores."""
    return output.has_probabilities or spec.combination.of(output, spec.outputs).predictions is not Predictions.VALUES


def _check_size(spec: EnsembleSpec, arrays: Arrays, rows: int) -> None:
    """Check the size of the members' outputs, assuming that a variable axis is no longer than the inputs' longest."""
    longest = max((size for array in arrays.values() for size in getattr(array[0], "shape", ())), default=math.inf)
    outputs = []
    for output in spec.outputs:
        # The limit of a transform's text says nothing about its size.
        max_bytes = output.max_bytes and min(output.max_bytes, TEXT_BYTES)
        outputs.append(
            output.model_copy(update={"max_length": min(output.max_length, longest), "max_bytes": max_bytes})
        )
    held = rows * len(spec.members) * sum(output.row_bytes for output in outputs)
    if held > MAX_OUTPUT_BYTES:
        most = rows * MAX_OUTPUT_BYTES // held
        raise DataError(f"data: got {rows:,} rows, but the members' outputs for only {most:,} fit in 4 GiB; use fewer")
