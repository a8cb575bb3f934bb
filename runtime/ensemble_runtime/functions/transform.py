"""The transform Functions: the user's preprocessing functions before the members, and the last function after."""

from __future__ import annotations

import logging
import threading
import zipfile
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import product, starmap
from typing import Any

import numpy as np

from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.config.transforms.base import ItemSpec, format_member_output, is_member_output
from ensemble_runtime.config.transforms.functions import FUNCTIONS_ROLE, RESULTS_ROLE, FunctionsOptions
from ensemble_runtime.devices.placement import apply_placement
from ensemble_runtime.functions.archive import read_archive
from ensemble_runtime.functions.layout import CLASSES_KEY, EnsembleLayout, FunctionLayout, MemberLayout
from ensemble_runtime.functions.records import Items, RecordBatch, select_arguments
from ensemble_runtime.functions.result_values import encode_json_results, is_whole_result, split_result
from ensemble_runtime.functions.results import read_results
from ensemble_runtime.functions.row_order import PermutedRowsError, check_row_order
from ensemble_runtime.functions.selection import ColumnCopy
from ensemble_runtime.functions.structures import flatten_arguments, pad_rows, rebuild, serialize, to_array
from ensemble_runtime.functions.values import decode_value, encode_leaves, name_results
from ensemble_runtime.transforms.base import (
    Array,
    BatchTransform,
    InvalidItemError,
    OnePart,
    Part,
    Split,
    Tensors,
    Transform,
    TransformContext,
    TransformError,
    take_row,
)
from ensemble_runtime.transforms.chain import count_rows

logger = logging.getLogger(__name__)

_SAVE_AGAIN = "if that is intended, add such a record to `data`, and save the ensemble again"
_MAX_KEPT_RECORDS = 1024
_MAX_KEPT_BATCHES = 4


class _RejectedByFunctionError(InvalidItemError):
    """A preprocessing function raised a `ValueError`. The item may be at fault, but so may the function."""

    logs_traceback = True


def load_functions(options: FunctionsOptions, context: TransformContext) -> Transform[FunctionsOptions]:
    """Return the transform for a saved ensemble."""
    return _BatchedFunctions(options, context) if options.batched else ItemFunctions(options, context)


class _Functions(Transform[FunctionsOptions]):
    """Calls the functions on some items, and converts their results."""

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        with zipfile.ZipFile(context.files[FUNCTIONS_ROLE]) as archive:
            layout, objects = read_archive(zipfile.Path(archive), threads=1)
        self.layout = EnsembleLayout.model_validate_json(layout)
        self._preprocess = objects["preprocess"]
        if options.last_function not in objects:
            raise ValueError("the option `postprocess` does not match the saved functions; restore it, or save again")
        self._last_function = objects[options.last_function]
        self._subject = f"function '{options.last_function}'"
        self._copies = [ColumnCopy.find(self.layout.record, function) for function in self.layout.functions]
        self._row_specs = {spec.name: spec for spec in context.parts.inputs}
        self._classes = objects.get(CLASSES_KEY, ())
        self._has_dropped_results = False
        self._lock = threading.Lock()
        """Code from a notebook has never run in several threads, and a fast tokenizer cannot."""
        missing = [member.member for member in self.layout.members if member.member not in context.members]
        if options.reads_members and missing:
            raise ValueError(f"the combine function needs member '{missing[0]}'; restore it, or save again without it")

    def make_example(self) -> Tensors | None:
        """Return the first stored record of a folder from release 0.6.0. Later ones have it in `verification`."""
        path = self.context.files.get(RESULTS_ROLE)
        if path is None:
            return None
        item = take_row(read_results(path, max_cases=1).cases[0].inputs, 0)
        unpadded = [spec.name for spec in self.context.items.inputs if spec.is_unpadded]
        return item | {name: item[name].astype(object) for name in unpadded}

    def select_part_outputs(self, wanted: frozenset[str]) -> frozenset[str]:
        """A member's result is that of `postprocess` for all its own outputs."""
        selected = super().select_part_outputs(wanted)
        if not self.options.postprocess:
            return selected
        members = {name.partition("@")[2] for name in filter(is_member_output, wanted)}
        return selected.union(starmap(format_member_output, product(selected, members)))

    def make_rows(self, items: Items) -> dict[str, Array]:
        """Run each preprocessing function once, and return the inputs of all members, each with its own rows."""
        rows: dict[str, Array] = {}
        for layout, function, copy in zip(self.layout.functions, self._preprocess, self._copies, strict=True):
            copied = None if copy is None else copy.apply(items.tensors)
            if copied is not None:
                rows |= copied
                continue
            if layout.selection is None:
                arguments = self._call(layout.name, function, self._make_argument(items), is_reading_item=True)
                check_row_order(arguments, items.count)
            else:
                arguments = select_arguments(items.make_frame(), layout.selection)
            rows |= _encode_arguments(layout, arguments)
        if self.layout.packs_rows:
            rows = {name: values[np.newaxis] for name, values in rows.items()}
        has_one_row_per_record = all(values.shape[:1] == (items.count,) for values in rows.values())
        if not has_one_row_per_record:
            for member in self.layout.members:
                self._check_row_count(member, rows, items.count)
        if self.options.postprocess and len(set(map(len, rows.values()))) > 1:
            raise TransformError("the members get different numbers of rows, which a rule cannot combine")
        for name, values in rows.items():
            _check_shape("the preprocessing", values.shape[1:], self._row_specs[name])
        return rows

    def _check_row_count(self, member: MemberLayout, rows: Tensors, records: int) -> None:
        counts = {len(np.atleast_1d(rows[name])) for name in member.arguments.tensors}
        # Without `packs_rows`, a member that runs alone could not see the rows of an item together.
        needs_single_rows = member.runs_alone or self.options.batched
        # A network returns no rows for no rows, so it computes a row of padding. Other models may do anything.
        is_network = member.call.is_torch or member.call.library == "keras"
        accepts_no_rows = is_network and self._last_function is not None and not needs_single_rows
        if counts == {0} and not accepts_no_rows:
            raise InvalidItemError(f"the preprocessing returned no rows for this item; {_SAVE_AGAIN}")
        if len(counts) > 1 or (needs_single_rows and counts != {records}):
            listed = " and ".join(map(str, sorted(counts)))
            raise TransformError(f"member '{member.name}' gets {listed} rows, unlike for the sample; {_SAVE_AGAIN}")

    def make_results(self, items: Items, outputs: Tensors) -> dict[str, Array]:
        """Run the last function on the outputs of the items' rows. The results have a batch axis."""
        if not self.options.postprocess:
            return self._call_last_function(self._decode_members(outputs), items)
        results = self._call_last_function(self._decode_combined(outputs), items)
        for member, own_outputs in _group_by_member(outputs).items():  # only if the request asks for them
            for name, values in self._call_last_function(self._decode_combined(own_outputs), items).items():
                results[format_member_output(name, member)] = values
        return results

    def _call_last_function(self, value: Any, items: Items) -> dict[str, Array]:
        result = self._call(self.options.last_function, self._last_function, value, self._make_argument(items))
        check_row_order(result, items.count)
        return self._encode_result(result, items)

    def _decode_combined(self, outputs: Tensors) -> Any:
        """Return a copy of the rule's output, in the structure of the first member's."""
        member = self.layout.members[0]
        tensors = take_row(outputs, 0) if member.wraps_output else outputs
        return rebuild(member.output.structure, [to_array(tensors[name]).copy() for name in member.output.tensors])

    def _decode_members(self, outputs: Tensors) -> dict[str, Any]:
        by_member = {}
        for member in self.layout.members:
            tensors = {name: outputs[format_member_output(name, member.member)] for name in member.output.tensors}
            by_member[member.name] = decode_value(
                member.output.allow_classes(self._classes), take_row(tensors, 0) if member.wraps_output else tensors
            )
        return by_member

    def _encode_result(self, result: Any, items: Items) -> dict[str, Array]:
        specs = self.context.items.outputs
        named = {specs[0].name: result} if is_whole_result(specs) else name_results(result)
        if len(named) > len(specs) and not self._has_dropped_results:
            self._has_dropped_results = True
            logger.warning("%s returned keys that are not outputs, and are dropped; %s", self._subject, _SAVE_AGAIN)
        results = {}
        for spec in specs:
            if spec.name not in named:
                raise TransformError(f"{self._subject} returned no '{spec.name}', unlike for the sample")
            value = named[spec.name]
            if spec.is_json:
                by_record = split_result(value, items.count, spec.name) if self.layout.takes_frames else [value]
                results[spec.name] = encode_json_results(by_record)
                continue
            results[spec.name] = _convert_result(
                self._subject, list(value) if _has_arrays_as_cells(value) else value, spec, self.layout
            )
        return results

    def _make_argument(self, items: Items) -> Any:
        try:
            return items.make_frame() if self.layout.takes_frames else items.make_record()
        except ValueError as error:  # the gateway does not check the values within JSON
            raise InvalidItemError(str(error)) from error

    def _call(self, name: str, function: Callable[..., Any], *arguments: Any, is_reading_item: bool = False) -> Any:
        try:
            with self._lock, apply_placement():
                return function(*arguments)
        except (InvalidItemError, PermutedRowsError):
            raise
        except Exception as error:  # the user's code may raise anything
            message = f"function '{name}' raised {summarize_error(error)}"
            if is_reading_item and isinstance(error, ValueError):
                raise _RejectedByFunctionError(message) from error
            raise TransformError(message) from error


def _group_by_member(outputs: Tensors) -> dict[str, dict[str, Array]]:
    by_member: dict[str, dict[str, Array]] = {}
    for name in filter(is_member_output, outputs):
        output, _, member = name.partition("@")
        by_member.setdefault(member, {})[output] = outputs[name]
    return by_member


def _encode_arguments(layout: FunctionLayout, arguments: Any) -> dict[str, Array]:
    try:
        structure, leaves = flatten_arguments(arguments, keeps_methods=layout.arguments.is_serialized)
        if layout.arguments.is_serialized:
            leaves = [values[np.newaxis] for values in serialize(structure, leaves)]
        elif structure != layout.arguments.structure:
            raise TypeError("got other keys or constants than for the sample")
        return encode_leaves(layout.arguments, leaves)
    except TypeError as error:
        raise TransformError(f"function '{layout.name}': {error}") from error


def _has_arrays_as_cells(value: Any) -> bool:
    return hasattr(value, "iloc") and value.dtype == object


def _convert_result(subject: str, value: Any, spec: ItemSpec, layout: EnsembleLayout) -> Array:
    values = to_array(value) if layout.takes_frames else to_array(value)[np.newaxis]
    if not values.size and not spec.fixed:  # an empty list has neither the dtype nor the other axes
        dtype = object if spec.text else spec.numpy
        has_all_axes = values.ndim == 1 + len(spec.shape)
        return np.zeros(values.shape if has_all_axes else (1, *(max(size, 0) for size in spec.shape)), dtype)
    _check_shape(subject, values.shape[1:], spec)
    allowed_kinds = "O" if spec.text else "biuf" if spec.datatype.fractions else "biu"
    if values.dtype.kind not in allowed_kinds:
        message = f"{subject} returned '{spec.name}' as {values.dtype}, which {spec.datatype} cannot hold"
        raise TransformError(f"{message}; {_SAVE_AGAIN}")
    return values


def _check_shape(source: str, shape: tuple[int, ...], spec: ItemSpec) -> None:
    has_rank = len(shape) == len(spec.shape)
    if not has_rank or any(declared not in (-1, size) for size, declared in zip(shape, spec.shape, strict=True)):
        message = f"{source} returned '{spec.name}' in the shape {list(shape)}, expected {list(spec.shape)}"
        raise TransformError(f"{message}; {_SAVE_AGAIN}")


class _BatchedFunctions(_Functions, BatchTransform[FunctionsOptions]):
    """Runs the functions once for the records of many requests."""

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        self._recent: deque[RecordBatch] = deque(maxlen=_MAX_KEPT_BATCHES)
        """The latest small batches, whose DataFrames `merge` reuses."""

    def preprocess(self, inputs: Tensors) -> Tensors:
        record = self.layout.record
        batch = RecordBatch(record, inputs)
        is_small = not record.leaves and count_rows(inputs) <= _MAX_KEPT_RECORDS
        if is_small and self._last_function is not None:
            self._recent.append(batch)
        return batch.map_groups(lambda items, _: self.make_rows(items), {})

    def merge(self, inputs: Tensors, outputs: Tensors) -> Tensors:
        if self._last_function is None:
            return outputs
        return self._find_batch(inputs).map_groups(self.make_results, outputs)

    def _find_batch(self, inputs: Tensors) -> RecordBatch:
        for batch in self._recent.copy():  # `preprocess` runs in another thread
            if batch.tensors is inputs:
                return batch
        return RecordBatch(self.layout.record, inputs)


class ItemFunctions(_Functions):
    """Runs the functions once for each record."""

    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        items = Items(self.layout.record, {name: values[np.newaxis] for name, values in item.items()})
        try:
            rows = self.make_rows(items)
        except BaseException:
            items.close()
            raise
        if self._last_function is not None:
            return _RowsOfItem(self, items, rows)
        items.close()
        count = max(map(len, rows.values()))
        if count > 1:
            raise TransformError(f"the preprocessing returned {count} rows, which needs a combine function")
        return OnePart(take_row(rows, 0))

    def merge_rows(self, record: Tensors, outputs: Tensors) -> Tensors:
        """Return the results for a batch of one record and the outputs of its rows, without preprocessing it."""
        with closing(Items(self.layout.record, record)) as items:
            return self.make_results(items, outputs)


class _RowsOfItem(Split):
    """Collects the members' outputs for all rows of one record."""

    def __init__(self, functions: _Functions, items: Items, rows: Tensors) -> None:
        self._counts = {name: len(values) for name, values in rows.items()}
        self.count = max(1, *self._counts.values())
        self._functions = functions
        self._items = items
        self._rows = {name: pad_rows(values, self.count) for name, values in rows.items()}
        self._outputs: dict[int, Tensors] = {}

    def parts(self) -> Iterator[Part]:
        for row in range(self.count):
            yield take_row(self._rows, row)
        self._rows = {}

    def add(self, index: int, outputs: Tensors) -> None:
        self._outputs[index] = outputs

    def finish(self) -> Tensors:
        with closing(self._items):
            results = self._functions.make_results(self._items, self._stack_outputs())
        for name, values in results.items():
            if values.shape[:1] != (1,):  # a function that takes a DataFrame returns the batch axis itself
                raise TransformError(f"result '{name}' has the shape {list(values.shape)}, expected one row")
        return take_row(results, 0)

    def _stack_outputs(self) -> Tensors:
        by_row = [self._outputs[row] for row in range(self.count)]
        if self._functions.options.postprocess:
            names = set(by_row[0]).intersection(*by_row)  # with a quorum, a member may miss some rows
            return {name: np.stack([row[name] for row in by_row]) for name in names}
        outputs = {}
        for member in self._functions.layout.members:
            count = self._counts[member.arguments.tensors[0]]
            for tensor in member.output.tensors:
                name = format_member_output(tensor, member.member)
                outputs[name] = np.stack([row[name] for row in by_row])[:count]
        return outputs
