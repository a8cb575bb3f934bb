"""The items of one request and their results, in the gateway's own memory.

An item may be a file of any size, and its rows are unknown until a worker has opened it. It therefore cannot be written
into the arena as rows are. An `ItemLease` gives the parsers and the encoders the same interface as a lease of rows.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config.transforms.base import ItemSignature
from ensemble_runtime.models.combine.disagreement import SIGNALS
from ensemble_runtime.programs.transforms.base import Array, Tensors, add_batch_axis, slice_rows, take_row
from ensemble_runtime.programs.transforms.worker_interface import WHOLE_RESULT, measure_whole_result
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.shm.transform_channel import SIGNAL_PREFIX, Responded
from ensemble_runtime.util.wire_elements import measure_elements

_FILE_LENGTH = struct.Struct("<I")

InputShapes = Sequence[tuple[int, ...] | None]
"""For each input the shape of one item, or None if the items are files."""


class ItemFormat:
    """The memory layout of all leases of a dispatcher. It is derived once, because a spec's properties are slow."""

    def __init__(self, signature: ItemSignature, *, is_batched: bool, task_items: int) -> None:
        self.signature = signature
        self.is_batched = is_batched
        self.task_items = task_items
        self._itemsizes = [spec.itemsize for spec in signature.inputs]
        self._is_unpadded = [spec.is_unpadded for spec in signature.inputs]

    def measure_inputs(self, items: int, shapes: InputShapes, sizes: Sequence[int]) -> list[int]:
        """Return the bytes of each input of a request. `sizes` is read only for files and unpadded texts."""
        measured = []
        for index, shape in enumerate(shapes):
            if shape is None or self._is_unpadded[index]:
                measured.append(sizes[index])
            else:
                measured.append(items * math.prod(shape) * self._itemsizes[index])
        return measured

    def allocate(self, items: int, shapes: InputShapes, sizes: Sequence[int]) -> list[Array]:
        """Return a flat array for each input, given the result of `measure_inputs`."""
        inputs: list[Array] = []
        for index, shape in enumerate(shapes):
            if shape is not None and self._is_unpadded[index]:
                inputs.append(np.empty(items * math.prod(shape), object))
            else:
                inputs.append(np.empty(sizes[index], np.uint8))
        return inputs


@dataclass(slots=True)
class TaskResult:
    """The outputs of one item, or with a batch axis those of all items of a request."""

    outputs: Tensors
    member_outputs: dict[str, Tensors] = field(default_factory=dict)
    disagreement: dict[str, NDArray[np.float32]] = field(default_factory=dict)
    """One value for each item, also if there is only one."""

    @staticmethod
    def from_worker(result: Tensors) -> TaskResult:
        """Sort the tensors of a `Finished` by their names."""
        outputs: dict[str, Array] = {}
        member_outputs: dict[str, Any] = {}
        disagreement = {}
        for name, values in result.items():
            output, _, member = name.partition("@")
            if member:
                member_outputs.setdefault(member, {})[output] = values
            elif name.startswith(SIGNAL_PREFIX) and name.removeprefix(SIGNAL_PREFIX) in SIGNALS:
                disagreement[name.removeprefix(SIGNAL_PREFIX)] = values
            else:
                outputs[name] = values
        return TaskResult(outputs, member_outputs, disagreement)

    @property
    def size(self) -> int:
        """The size of the outputs in bytes."""
        if WHOLE_RESULT in self.outputs:
            return sum(map(measure_whole_result, self.outputs[WHOLE_RESULT].flat))
        groups = (self.outputs, *self.member_outputs.values())
        return sum(measure_elements(values) for tensors in groups for values in tensors.values())


@dataclass(frozen=True, slots=True)
class RequestItem:
    """One item of a request."""

    shapes: InputShapes
    inputs: Sequence[Array]
    """Its part of each `ItemLease.input`."""
    record: bytes | None = None
    """Its part of `ItemLease.records`."""
    file_labels: Tensors | None = None

    @property
    def sizes(self) -> list[int]:
        """The bytes of each input."""
        return [sum(map(len, data)) if data.dtype == object else data.nbytes for data in self.inputs]


class RowObserver(Protocol):
    """Follows the rows of a background request through the members."""

    def record_submission(self, rows: RowLease) -> None:
        """Receive filled rows before the members do."""

    def record_outputs(self, rows: RowLease, *, has_all_members: bool) -> None:
        """Receive predicted rows. They are valid only during the call."""


class ItemLease:
    """The counterpart of `port.Lease` for a request of items. Indices refer to the request signature."""

    def __init__(
        self, item_format: ItemFormat, items: int, shapes: InputShapes, inputs: Sequence[Array], size: int
    ) -> None:
        """`inputs` are flat arrays as those of `ItemFormat.allocate`, which hold `size` bytes."""
        self.task_items = item_format.task_items
        """The most items in one task. It is 1 unless the transforms are batched."""
        self.rows = items
        """The number of items."""
        self.shapes = shapes
        self._padded_shapes = shapes
        self.size = size
        self.body: bytes | tuple[Any, ...] | None = None
        """The unopened JSON of a request to saved record functions, in place of inputs. A worker corrects `rows`."""
        self.on_piece: Callable[[Responded, Callable[[], None]], None] | None = None
        """Set if `body` has the fields of an `HttpRequest`. It gets each piece, and a function to ask for the next."""
        self.body_id: str | None = None
        self.is_columnar = False
        """See `SentRequest`."""
        self.keeps_records = False
        self.records: Sequence[bytes] = ()
        """With `keeps_records`, and for a long request: the result of `pack_record` for each record of its body."""
        self.file_labels: Sequence[Tensors] = ()
        """For saved functions: the names and the media types of each item's files; see `tables.file_values`."""
        self.writes_json = False
        self.texts: dict[int, Sequence[bytes]] = {}
        """With `writes_json`: the JSON of the results of each task, by the index of its first item."""
        self.accepts_whole_results = False
        """Whether a task's result may be `WHOLE_RESULT` in place of its outputs."""
        self.progress = 0.0
        """The fraction of the rows that have been predicted and merged."""
        self.results: dict[int, TaskResult] = {}
        """By the index of the task's first item."""
        self.unknown_categories: dict[str, dict[str, list[int]]] = {}
        self.on_predicted: Callable[[int, RowLease], None] | None = None
        """If the transforms keep the outputs: called with each task's first item and its predicted rows."""
        self.observer: RowObserver | None = None
        self.is_released = False
        self._format = item_format
        self._signature = item_format.signature
        self._input_specs = item_format.signature.inputs[: len(shapes)]
        self._is_batched = item_format.is_batched
        self._item_shapes: Mapping[str, Sequence[tuple[int, ...]]] = {}
        self._inputs = inputs

    @staticmethod
    def merge(leases: Sequence[ItemLease]) -> ItemLease:
        """Return a lease with a copy of the items of several others. They have equal shapes, and `is_one_batch`."""
        first = leases[0]
        inputs = []
        for index in range(len(first._inputs)):
            inputs.append(np.concatenate([lease._inputs[index] for lease in leases]))
        items = sum(lease.rows for lease in leases)
        size = sum(lease.size for lease in leases)
        return ItemLease(first._format, items, first.shapes, inputs, size)

    @property
    def has_whole_results(self) -> bool:
        """Whether some result does not fit the outputs. Only `list_result_batches` can then read the results."""
        return any(WHOLE_RESULT in result.outputs for result in self.results.values())

    @property
    def is_one_batch(self) -> bool:
        """Whether its inputs are those of a single task, without padding."""
        return self.rows <= self.task_items and not self._item_shapes

    def set_item_shapes(self, shapes: Mapping[str, Sequence[tuple[int, ...]]]) -> None:
        """Declare some inputs as padded, with the shape of each item. Each item is then a task, without the padding."""
        self._item_shapes = shapes
        self.task_items = 1
        pairs = zip(self._input_specs, self.shapes, strict=True)
        self.shapes = [shapes[spec.name][0] if spec.name in shapes else shape for spec, shape in pairs]

    def input(self, index: int) -> memoryview:
        """Return the writable bytes of an input: packed items, or for each file its uint32 length and its bytes.

        For unpadded texts, it is the view of a flat array of `bytes` objects.
        """
        return self._inputs[index].data

    def view_item(self, index: int) -> RequestItem:
        """Return one item. It refers to the memory of this lease, which stays valid after the release."""
        inputs = []
        for shape, data in zip(self.shapes, self._inputs, strict=True):
            if shape is None:
                sizes = [_FILE_LENGTH.size + len(file) for file in _split_files(data)]
                start = sum(sizes[:index])
                inputs.append(data[start : start + sizes[index]])
            else:
                size = len(data) // self.rows
                inputs.append(data[index * size : (index + 1) * size])
        labels = self.file_labels[index] if self.file_labels else None
        return RequestItem(tuple(self.shapes), inputs, self.records[index] if self.records else None, labels)

    def write_items(self, items: Sequence[RequestItem]) -> None:
        """Fill the inputs with items of other leases."""
        self.records = [item.record for item in items if item.record is not None]
        if any(item.file_labels for item in items):
            self.file_labels = [item.file_labels or {} for item in items]
        for index, data in enumerate(self._inputs):
            np.concatenate([item.inputs[index] for item in items], out=data)

    def view_table(self) -> dict[str, Array] | None:
        """Return views of the inputs with a batch axis, or None if the items have files or differ in shape."""
        if self._item_shapes or self.file_labels or None in self._padded_shapes:
            return None
        return self._view_tensors()

    def _view_tensors(self) -> dict[str, Array]:
        tensors = {}
        for spec, shape, data in zip(self._input_specs, self._padded_shapes, self._inputs, strict=True):
            if shape is not None:
                tensors[spec.name] = data.view(spec.numpy).reshape(self.rows, *shape)
        return tensors

    def list_task_inputs(self) -> list[Tensors]:
        """Return views of the inputs: for each item, or with a batch axis for each slice of `task_items`."""
        tasks = self._split_inputs()
        for item, labels in enumerate(self.file_labels):
            tasks[item] = {**tasks[item], **labels}
        for name, shapes in self._item_shapes.items():
            for item, shape in enumerate(shapes):
                corner: Any = (..., *map(slice, shape))
                tasks[item] = {**tasks[item], name: np.ascontiguousarray(tasks[item][name][corner])}
        return tasks

    def _split_inputs(self) -> list[Tensors]:
        tensors = self._view_tensors()
        files = {}
        for spec, shape, data in zip(self._input_specs, self._padded_shapes, self._inputs, strict=True):
            if shape is None:
                files[spec.name] = list(_split_files(data))
        if self._is_batched and self.rows <= self.task_items:
            return [tensors]
        if self._is_batched:
            return [slice_rows(tensors, first, self.task_items) for first in range(0, self.rows, self.task_items)]
        return [take_row(tensors, item) | {name: files[name][item] for name in files} for item in range(self.rows)]

    def output(self, index: int) -> Sequence[Array] | Array:
        """Return an output of each item. They are stacked if the transforms are batched, and a file is uint8."""
        name = self._signature.outputs[index].name
        if self._is_batched and len(self.results) == 1:
            return self.results[0].outputs[name]
        values = [result.outputs[name] for result in self._list_results()]
        return _join_slices(values) if self._is_batched else values

    def list_result_batches(self) -> Iterator[Tensors]:
        """Yield the result of each task, with a batch axis."""
        for result in self._list_results():
            yield result.outputs if self._is_batched else add_batch_axis(result.outputs)

    def member_output(self, member: str, index: int) -> Sequence[Array] | Array:
        """Like `output`, for one member."""
        name = self._signature.outputs[index].name
        values = [result.member_outputs[member][name] for result in self._list_results()]
        return _join_slices(values) if self._is_batched else values

    def disagreement(self) -> dict[str, NDArray[np.float32]]:
        """See `port.Lease.disagreement`."""
        signals = [result.disagreement for result in self._list_results()]
        return {name: np.concatenate([signal[name] for signal in signals]) for name in signals[0]}

    def add_unknown_category(self, member: str, column: str, item: int) -> None:
        """Record that a member was not trained on an item's category in a column."""
        self.unknown_categories.setdefault(member, {}).setdefault(column, []).append(item)

    def list_texts(self) -> list[bytes]:
        """Return the JSON of each record's result."""
        return [text for first_item in sorted(self.texts) for text in self.texts[first_item]]

    def read_unknown_categories(self, *, is_counted: bool) -> dict[str, dict[str, list[int]]]:
        """Return the items with unknown categories, by member and column. Their rows have been counted already."""
        return {
            member: {column: sorted(set(items)) for column, items in columns.items()}
            for member, columns in self.unknown_categories.items()
        }

    def _list_results(self) -> list[TaskResult]:
        return [self.results[item] for item in sorted(self.results)]


def _join_slices(slices: Sequence[Array]) -> Array:
    return slices[0] if len(slices) == 1 else np.concatenate(slices)


def _split_files(data: Array) -> Iterator[Array]:
    offset = 0
    while offset < len(data):
        (length,) = _FILE_LENGTH.unpack_from(data.data, offset)
        offset += _FILE_LENGTH.size
        yield data[offset : offset + length]
        offset += length
