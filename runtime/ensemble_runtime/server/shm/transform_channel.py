"""The messages between a gateway and one of its transform workers, and their encoding on a Unix stream socket.

A **task** is one item, or many items of a request if the transforms are batched. The gateway owns the rows of the
arena, and the worker writes and reads only those that a message names::

    gateway   Start           Fill            Merge
    worker           Offer           Filled           Merged   Finished
                     `---- repeated for each chunk of rows ----'

The worker ends each task with exactly one `Finished`, `Failed` or `Dropped`. Items and results travel on the socket,
and rows never do. Messages are pickled, because both ends are children of one supervisor, and the socket has no name.

Saved record functions get `Run` in place of `Start`, with several tasks. Each is a body or some records, and ends with
one `Answered`, `Failed` or `Dropped`. The rows of each call of cells take the way above, unless `CallFailed` ends it.

An HTTP request to a web app is such a task too. Its worker sends `Responded` for each piece of the response, and waits
for `Continue` or `Drop` after all but the last. A WSGI worker is busy until it has closed the response, so its task
ends with `Closed`.

With a memory budget, an `Estimate` comes first. It is a task of its own, which ends with `Estimated` in place of
`Finished`, and the item may then start in another worker.
"""

from __future__ import annotations

import io
import pickle
import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, get_args

import numpy as np

from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.programs.transforms.base import Array, Tensors

Shapes = tuple[tuple[int, ...], ...]
"""The shape of each tensor, without the batch axis."""

SIGNAL_PREFIX = "disagreement."
"""The start of the names under which a result holds the members' disagreement."""

_HEADER = struct.Struct("<QQ")
"""The size of a frame's pickle, and the number of buffers that follow it."""
_SIZE = struct.Struct("<Q")
_IN_BAND_BYTES = 2**16
"""Larger arrays are sent from their own memory, and not copied into the pickle."""


class Estimate(NamedTuple):
    """Estimate the peak memory of an item, and do not keep the item."""

    task: int
    inputs: Tensors
    wanted: frozenset[str]


class Estimated(NamedTuple):
    """The end of an `Estimate` whose item fits the whole budget."""

    task: int
    memory_bytes: int


class Start(NamedTuple):
    """Begin a task."""

    task: int
    inputs: Tensors
    wanted: frozenset[str]
    max_rows: int
    """The most rows in one offer. Batched transforms offer all rows of a task."""
    request_id: str | None = None
    """It names the item in warnings."""
    weights: Mapping[str, float] | None = None
    """If the result must have the members' disagreement: their weights in the request's version."""
    is_merged: bool = False
    """Whether it holds several requests. If it fails, the gateway starts each again, so the worker logs nothing."""


class RecordSettings(NamedTuple):
    """What a request to saved record functions needs."""

    wanted: frozenset[str]
    """The outputs that it needs as tensors."""
    writes_json: bool
    keeps_records: bool
    """Whether the gateway needs the records of a body, for the prediction log or an analysis."""
    needs_own_rows: bool
    """Whether each record must be a task of its own."""
    max_rows: int
    """The most rows in one offer, and in one task of batched preprocessing."""
    weights: tuple[float, ...] = ()
    """Those of the members in the request's version, for a rule that runs in-process."""


RecordSource = bytes | list[bytes | Tensors] | dict[str, Array] | tuple[Any, ...] | None
"""A body, or for each record the result of `pack_record` or its inputs, or the inputs of all with a batch axis.

A tuple has the fields of an `HttpRequest`.
"""
RecordTask = tuple[int, int, RecordSource, tuple[Any, ...]]
"""Its number, the position of its first record in the request, its records, and the fields of its `RecordSettings`."""


class Run(NamedTuple):
    """Run some tasks of saved record functions, in their order. Their numbers increase."""

    tasks: Sequence[RecordTask]


class Opened(NamedTuple):
    """A body has other content than one record of the row format, or its request `keeps_records`."""

    task: int
    size: int
    """The number of its records."""
    id: str | None
    is_columnar: bool
    records: Sequence[bytes]
    """The result of `pack_record` for each record, unless the gateway needs none."""
    taken: int
    """The task runs this many records. The others need further tasks."""


class Offer(NamedTuple):
    """The worker has rows of one shape, and waits for a `Fill`."""

    task: int
    rows: int
    shapes: Shapes
    member: str | None = None
    """The only member that predicts them; None for all."""
    expected_rows: int = 1
    """An estimate of all rows of one item."""
    needs_members: bool = False
    """Whether the worker will read each member's own outputs."""
    only: tuple[str, ...] | None = None
    """The members that predict them, whose outputs the worker reads as those of `needs_members`; None for all."""
    owners: Sequence[tuple[int, int]] = ()
    """With saved record functions: the task of each row, and the position of its record in that task's request."""
    hands_over: bool = False
    """Whether the rows' outputs are the task's result, which the gateway reads itself."""


class Fill(NamedTuple):
    """Write the first `rows` of the offered rows into the arena, from row `base`."""

    task: int
    base: int
    rows: int


class Filled(NamedTuple):
    """The rows of the last `Fill` are written."""

    task: int


class Merge(NamedTuple):
    """Read the outputs of the oldest rows that have not been merged."""

    task: int
    base: int
    rows: int
    shapes: Shapes
    member: str | None
    member_shapes: Mapping[str, Shapes] | None = None
    """If the offer `needs_members`: the shapes of the outputs of each member that has responded."""


class Merged(NamedTuple):
    """The rows of the oldest `Merge` are read, and may be reused."""

    task: int
    progress: float


class Drop(NamedTuple):
    """Abandon a task. It is ignored if the task has ended."""

    task: int


class CallFailed(NamedTuple):
    """A call of saved record functions gets no outputs."""

    task: int
    can_continue: bool
    """Whether some request still waits, so that the call should be repeated in another way."""


class CallEnded(NamedTuple):
    """The worker has received `CallFailed`, and writes no further rows of that call."""

    task: int


class Finished(NamedTuple):
    """The end of a task. It has no `result` if the transforms keep the outputs, which the gateway then reads."""

    task: int
    result: Tensors | None


class Failed(NamedTuple):
    """The end of a task whose transform raised an error."""

    task: int
    error: EnsembleError
    item: int | None = None
    """In a task with several items, the index of one that causes the error."""


class Answered(NamedTuple):
    """The end of a task of saved record functions. It has no results after an offer with `hands_over`."""

    task: int
    texts: Sequence[Any] | None
    """The JSON of each record's result."""
    tensors: Sequence[Any] | None
    """The outputs of each record."""
    unknown_categories: Sequence[tuple[int, str, str]]
    """In-process: the position of a record in the task, a member and a column."""


class Responded(NamedTuple):
    """A piece of the response of a web app. The last one ends the task of an ASGI worker."""

    task: int
    status: int
    head: bytes
    """In the first piece: the status line and the headers, without the empty line."""
    data: bytes
    """The next bytes of the body."""
    is_chunked: bool
    is_last: bool
    closes: bool
    """Whether the connection must end with this response."""
    route: str = ""
    """In the first piece: the pattern that the app's framework has matched, if it is known."""


class Closed(NamedTuple):
    """The end of a request to a WSGI app, whose response is complete or was dropped."""

    task: int


class Continue(NamedTuple):
    """The client can take the next piece of a response."""

    task: int


class Dropped(NamedTuple):
    """The end of a task that was dropped or revoked, or whose request has ended during a call."""

    task: int


Command = Estimate | Start | Run | Fill | Merge | Drop | CallFailed | Continue
Reply = (
    Estimated
    | Opened
    | Offer
    | Filled
    | Merged
    | CallEnded
    | Finished
    | Failed
    | Answered
    | Responded
    | Closed
    | Dropped
)


def _reduce_array(values: Array) -> Any:
    """NumPy's own reduction imports two modules for each array, which takes longer than copying a small one."""
    if values.nbytes > _IN_BAND_BYTES or values.dtype.kind not in "biuf":
        return values.__reduce_ex__(5)
    return np.ndarray, (values.shape, values.dtype.str, bytearray(values.tobytes()))


_REDUCERS: dict[type, Any] = {np.ndarray: _reduce_array}
_MESSAGE_TYPES: tuple[Any, ...] = (*get_args(Command), *get_args(Reply))
_TYPE_CODES = {message_type: code for code, message_type in enumerate(_MESSAGE_TYPES)}
"""A message travels as a code and a plain tuple, because pickle would import its class for each frame."""


def encode_frame(messages: Sequence[Command | Reply]) -> list[bytes | memoryview]:
    """Return the pieces to write for some messages. They may refer to the memory of large arrays."""
    buffers: list[memoryview] = []

    def is_in_band(buffer: pickle.PickleBuffer) -> bool:
        view = buffer.raw()
        if len(view) > _IN_BAND_BYTES:
            buffers.append(view)
        return len(view) <= _IN_BAND_BYTES

    file = io.BytesIO()
    pickler = pickle.Pickler(file, protocol=5, buffer_callback=is_in_band)
    pickler.dispatch_table = _REDUCERS
    pickler.dump([(_TYPE_CODES[type(message)], *message) for message in messages])
    pickled = file.getvalue()
    if not buffers:
        return [_HEADER.pack(len(pickled), 0) + pickled]
    sizes = [_SIZE.pack(len(buffer)) for buffer in buffers]
    return [b"".join((_HEADER.pack(len(pickled), len(buffers)), *sizes, pickled)), *buffers]


class FrameDecoder:
    """Turns the bytes of a stream into messages."""

    def __init__(self) -> None:
        self._messages: list[object] = []
        self._header = memoryview(bytearray(_HEADER.size))
        self._targets = self._parse()
        self._target = next(self._targets)

    def feed(self, data: bytes | memoryview) -> list[object]:
        """Consume the next bytes, and return the messages that they complete."""
        rest = memoryview(data)
        if self._target is self._header:
            rest = self._read_whole_frames(rest)
        while rest:
            count = min(len(rest), len(self._target))
            self._target[:count] = rest[:count]
            rest = rest[count:]
            self._target = self._target[count:] or next(self._targets)
        messages = self._messages
        self._messages = []
        return messages

    def _read_whole_frames(self, data: memoryview) -> memoryview:
        """Read the frames without buffers that have arrived at once, as most do, and return the other bytes."""
        start = 0
        while start + _HEADER.size <= len(data):
            pickle_size, buffer_count = _HEADER.unpack_from(data, start)
            end = start + _HEADER.size + pickle_size
            if buffer_count or end > len(data):
                break
            self._load_messages(data[start + _HEADER.size : end], ())
            start = end
        return data[start:]

    def _parse(self) -> Iterator[memoryview]:
        """Yield the buffers to fill, one after the other."""
        while True:
            yield self._header
            yield from self._parse_body(*_HEADER.unpack(self._header))

    def _parse_body(self, pickle_size: int, buffer_count: int) -> Iterator[memoryview]:
        sizes_end = buffer_count * _SIZE.size
        body = memoryview(bytearray(sizes_end + pickle_size))
        yield body
        buffers = [np.empty(size, np.uint8).data for (size,) in _SIZE.iter_unpack(body[:sizes_end])]
        yield from buffers
        self._load_messages(body[sizes_end:], buffers)

    def _load_messages(self, pickled: memoryview, buffers: Sequence[memoryview]) -> None:
        for message in pickle.loads(pickled, buffers=buffers):  # noqa: S301  # see the module's docstring
            self._messages.append(tuple.__new__(_MESSAGE_TYPES[message[0]], message[1:]))
