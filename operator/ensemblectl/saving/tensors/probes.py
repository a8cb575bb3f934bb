"""Tries records that the sample lacks: missing and infinite values, longer texts, and tensors and files of other sizes.

The sample sets types, but not limits. An axis is therefore variable if plain Python accepts another size on it. A probe
on which plain Python fails or hangs says nothing, and is dropped.
"""

from __future__ import annotations

import math
import wave
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from ensemble_runtime.config import ColumnType
from ensemble_runtime.data.tables.frame_columns import NUMBERS_SUFFIX, Column
from ensemble_runtime.data.tables.frames import get_null
from ensemble_runtime.programs.functions.layout import Form, Leaf, Record
from ensemble_runtime.programs.functions.structures import to_array
from ensemble_runtime.programs.functions.tensors.values import decode_leaf
from ensemble_runtime.programs.transforms.base import Array
from ensemblectl.saving.reading.plain_results import Result
from ensemblectl.saving.reading.sample import Sample, list_free_texts
from ensemblectl.saving.reading.value_types import identify_null
from ensemblectl.saving.running.plain import EnsembleRun, PlainEnsemble, is_table
from ensemblectl.saving.tensors.variations import add_fractions, resize_lists, vary_results

MAX_PROBED_COLUMNS = 32
_VARIED_RUNS = 2
_COMPARED_RECORDS = 3
_MAX_LABEL_CHARACTERS = 32
_MEDIUM_WORDS = 150
_LONG_WORDS = (1000, 4000, 20_000, 40_000)
"""The last two exceed any tokenizer's limit. Truncating a pair of texts that long would take gigabytes, so the probes
end at the first two lengths that give equal shapes."""
_LARGE_SIDE = 1024
"""A photo with a longer side is shrunk, and a smaller one enlarged."""


@dataclass(frozen=True)
class Probes:
    """The probes that plain Python has accepted."""

    missing: Sequence[EnsembleRun]
    """Records with nulls, empty texts, infinities and fractions. They are verified like those of the sample."""
    resized: Sequence[EnsembleRun]
    """Records of other sizes. They only show which axes vary."""
    longest_text: EnsembleRun | None
    """If the functions truncate texts: the one of `resized` whose text is longer than they keep."""
    results: Sequence[Result] = ()
    """Those of the combine function alone, for far larger and smaller numbers."""

    def list_subsets(self) -> list[Probes]:
        """Return these probes, then each kind alone, and at last none."""
        subsets = [self]
        if self.missing and self.resized:
            subsets += [replace(self, missing=()), replace(self, resized=(), longest_text=None)]
        if self.missing or self.resized:
            subsets.append(Probes((), (), None, self.results))
        return subsets


def run_probes(plain: PlainEnsemble, sample: Sample, layout: Record, folder: Path, *, has_dtypes: bool) -> Probes:
    """Vary the first record. `folder` receives the files of other sizes, and a DataFrame `has_dtypes`."""
    if plain.is_sealed or not plain.takes_probes:
        return Probes((), (), None)
    texts = list_free_texts(layout)
    features = _drop_identifiers(plain, sample, layout.columns)
    missing = _probe_nulls(plain, sample, features)
    missing += _run_all(plain, sample, [{column.name: "" for column in texts}] if texts else [])
    if not any(model.is_network for model in plain.definition.models):  # an export may treat infinity differently
        missing += _probe_number(plain, sample, layout.columns, ColumnType.FLOAT, lambda _: math.inf)
    fractions = _probe_fractions(plain, sample, layout, features, has_dtypes)
    missing += fractions
    first = plain.run(sample.take([0]))
    results = []
    for run in (first, *fractions[:_VARIED_RUNS]):
        results += vary_results(plain, layout, run)

    changes = _resize_record(plain, layout, sample.records[0], folder)
    original = _list_shapes(first, layout)

    def run_resized(changes: Sequence[dict[Any, Any]]) -> list[EnsembleRun]:
        return [run for run in _run_all(plain, sample, changes) if _list_shapes(run, layout) != original]

    resized = run_resized(changes)
    if not texts:
        return Probes(missing, resized, None, results)
    lengthened = run_resized([_lengthen_texts(sample, texts, _MEDIUM_WORDS)])
    # Code that parses a label may take hours for a long one. A tokenizer would have returned more tokens by now.
    may_be_tokenized = bool(lengthened) or not all(_has_only_labels(sample, column) for column in texts)
    longest = []
    # Without truncation, a model would get a huge input.
    truncated_words = plain.prober.attempt(_find_truncated_length, plain, sample, texts) if may_be_tokenized else None
    if truncated_words is not None:
        longest = run_resized([_lengthen_texts(sample, texts, truncated_words)])
    return Probes(missing, [*resized, *lengthened, *longest], next(iter(longest), None), results)


def _resize_record(plain: PlainEnsemble, layout: Record, record: dict[Any, Any], folder: Path) -> list[dict[Any, Any]]:
    changes = resize_lists(layout, record)
    changes += plain.prober.attempt(_lengthen_tensors, layout, record) or []
    for leaf in layout.leaves:
        changes += plain.prober.attempt(list, _resize_leaf(leaf, record[leaf.tensor], folder)) or []
    return changes


def _list_shapes(run: EnsembleRun, layout: Record) -> list[tuple[int, ...]]:
    tensors = [run.sample.records[0][leaf.tensor] for leaf in layout.leaves if leaf.dtype]
    leaves = [leaf for flat in (*run.arguments, *run.outputs.values()) for leaf in flat.leaves]
    results = [values for result in run.results for values in result.values()]
    return [np.shape(values) for values in (*tensors, *leaves, *results)]


def _probe_nulls(plain: PlainEnsemble, sample: Sample, columns: Sequence[Column]) -> list[EnsembleRun]:
    nulls = {column.name: get_null(column) for column in columns}
    runs = _run_all(plain, sample, [nulls] if nulls else [])
    if runs or len(nulls) == 1:
        return runs
    return _run_all(plain, sample, [{name: null} for name, null in nulls.items()][:MAX_PROBED_COLUMNS])


def _probe_fractions(
    plain: PlainEnsemble, sample: Sample, layout: Record, columns: Sequence[Column], has_dtypes: bool
) -> list[EnsembleRun]:
    """A price may be 10 in all these records, and 10.5 in the next."""
    if has_dtypes:  # pandas infers int64, whereas the user has chosen any other dtype
        columns = [column for column in columns if column.dtype == "int64"]
        for function in plain.definition.functions:
            selected = set(function.selection or ())  # a model without a function keeps the types of its training
            columns = [column for column in columns if column.name not in selected]
    runs = _probe_number(plain, sample, columns, ColumnType.INTEGER, lambda number: number + 0.5)
    changes = add_fractions(layout, sample.records[0])
    nested = _run_all(plain, sample, changes[:1]) or _run_all(plain, sample, changes[1:])
    return runs + list(filter(_has_finite_results, nested))


def _drop_identifiers(plain: PlainEnsemble, sample: Sample, columns: Sequence[Column]) -> list[Column]:
    """Leave out the integers and texts that a result copies. A synthetic value would change its datatype."""
    candidates = [column for column in columns if column.type in (ColumnType.INTEGER, ColumnType.TEXT)]
    candidates = [column for column in candidates if column.value_type is None]
    if plain.definition.combine is None or not candidates:
        return list(columns)
    runs = [plain.run(sample.take([row])) for row in range(min(len(sample.records), _COMPARED_RECORDS))]
    identifiers = {column.name for column in candidates if _is_returned(column, runs)}
    return [column for column in columns if column.name not in identifiers]


def _is_returned(column: Column, runs: Sequence[EnsembleRun]) -> bool:
    values = [str(run.sample.records[0][column.name]) for run in runs]
    for name, first in runs[0].results[0].items():
        is_same_kind = (first.dtype.kind == "O") == (column.type is ColumnType.TEXT)
        if is_same_kind and values == [str(run.results[0].get(name)) for run in runs]:
            return len(set(values)) == len(values)
    return False


def _probe_number(
    plain: PlainEnsemble,
    sample: Sample,
    columns: Sequence[Column],
    column_type: ColumnType,
    change: Callable[[Any], float],
) -> list[EnsembleRun]:
    """Change the number in all columns of a type, or else in each."""
    first = sample.records[0]
    values = {}
    for column in columns:
        if column.type is column_type and column.tensor.endswith(NUMBERS_SUFFIX) and column.categories is None:
            values[column.name] = change(0 if identify_null(first[column.name]) else first[column.name])
    runs = _run_all(plain, sample, [values] if values else [])
    if not runs and len(values) > 1:
        runs = _run_all(plain, sample, [{name: value} for name, value in values.items()][:MAX_PROBED_COLUMNS])
    return list(filter(_has_finite_results, runs))


def _has_finite_results(run: EnsembleRun) -> bool:
    results = [values for result in run.results for values in result.values()]
    return all(np.isfinite(values).all() for values in results if values.dtype.kind == "f")


def _run_all(plain: PlainEnsemble, sample: Sample, changes: Sequence[dict[Any, Any]]) -> list[EnsembleRun]:
    runs = []
    for change in changes:
        run = plain.try_change(sample, change)
        if run is not None and plain.prober.attempt(_is_servable, run):
            runs.append(run)
    return runs


def _is_servable(run: EnsembleRun) -> bool:
    """Return whether no array is empty or holds None, and no member has returned NaN. The server rejects those."""
    arguments = [to_array(leaf) for flat in run.arguments for leaf in flat.leaves if not is_table(leaf)]
    outputs = [values for flat in run.outputs.values() for values in flat.leaves]
    results = [values for result in run.results for values in result.values()]
    if any(map(_has_objects, (*arguments, *outputs, *results))):
        return False
    are_finite = all(np.isfinite(values).all() for values in outputs if values.dtype.kind == "f")
    return are_finite and all(values.size for values in (*arguments, *outputs))


def _has_objects(values: Array) -> bool:
    return values.dtype.kind == "O" and not all(isinstance(value, str) for value in values.flat)


def _has_only_labels(sample: Sample, column: Column) -> bool:
    """Return whether a column's texts are short single words, of which some repeat."""
    texts = [record[column.name] for record in sample.records if isinstance(record[column.name], str)]
    labels = set(texts)
    are_words = all(len(label) <= _MAX_LABEL_CHARACTERS and len(label.split()) <= 1 for label in labels)
    return are_words and len(labels) < len(texts)


def _lengthen_texts(sample: Sample, columns: Sequence[Column], count: int) -> dict[Any, Any]:
    """Return each text repeated to so many words. A short label stays, unless there is no other text."""
    words = {}
    for column in columns:
        texts = [record[column.name] for record in sample.records if isinstance(record[column.name], str)]
        words[column.name] = max(texts, key=len, default="").split() or ["word"]
    sentences = {name: own for name, own in words.items() if len(own) > 1} or words
    return {name: " ".join(np.resize(own, count).tolist()) for name, own in sentences.items()}


def _find_truncated_length(plain: PlainEnsemble, sample: Sample, columns: Sequence[Column]) -> int | None:
    """Return a number of words beyond which the functions return numbers of the same shapes, if there is one."""
    shorter_words = None
    shorter_shapes = None
    for words in _LONG_WORDS:
        results = plain.preprocess(sample.change_first(_lengthen_texts(sample, columns, words)))
        if not all(flat.has_rows for flat in results):  # the whole text may be a part of the structure
            return None
        arrays = [to_array(leaf) for flat in results for leaf in flat.leaves]
        if any(values.dtype.kind == "O" for values in arrays):
            return None
        shapes = [values.shape for values in arrays]
        if shapes == shorter_shapes:
            return shorter_words
        shorter_words = words
        shorter_shapes = shapes
    return None


def _lengthen_tensors(layout: Record, record: dict[Any, Any]) -> list[dict[Any, Any]]:
    """Return the tensors of each length at twice that length. The code may need parallel arrays to stay parallel."""
    changes_by_length: dict[int, dict[Any, Any]] = {}
    for leaf in layout.leaves:
        if leaf.dtype and np.ndim(record[leaf.tensor]):
            values = to_array(record[leaf.tensor])
            longer = decode_leaf(leaf, {leaf.tensor: np.concatenate([values, values])})
            changes_by_length.setdefault(len(values), {})[leaf.tensor] = longer
    return [changes for changes in changes_by_length.values() if len(changes) > 1]


def _resize_leaf(leaf: Leaf, value: Any, folder: Path) -> Iterator[dict[Any, Any]]:
    if leaf.form is Form.PATH:
        copies = [
            *_resize_photo(Path(value), folder / leaf.tensor),
            *_lengthen_sound(Path(value), folder / leaf.tensor),
        ]
        yield from ({leaf.tensor: copy} for copy in copies)
    elif leaf.dtype:
        values = to_array(value)
        for axis in range(values.ndim):
            yield {leaf.tensor: decode_leaf(leaf, {leaf.tensor: np.concatenate([values, values], axis)})}


def _resize_photo(path: Path, folder: Path) -> list[Path]:
    copies = []
    with suppress(OSError, ValueError), Image.open(path) as photo:  # it may be any other file
        for axis in (0, 1):
            size = list(photo.size)
            size[axis] = size[axis] // 2 if size[axis] > _LARGE_SIDE else 2 * size[axis]
            copy = folder / str(axis) / path.name
            copy.parent.mkdir(parents=True)
            photo.resize((size[0], size[1])).save(copy, photo.format)
            copies.append(copy)
    return copies


def _lengthen_sound(path: Path, folder: Path) -> list[Path]:
    with suppress(wave.Error, EOFError), wave.open(str(path)) as sound:
        folder.mkdir(parents=True, exist_ok=True)
        with wave.open(str(folder / path.name), "w") as copy:
            copy.setparams(sound.getparams())
            copy.writeframes(2 * sound.readframes(sound.getnframes()))
        return [folder / path.name]
    return []
