"""Reads the body of an inference request.

Binary tensors after a small JSON header stream straight into the lease through a `BodyReader`, as does a file for
the transforms. Small JSON that arrives at once is parsed without a copy. Any other body is collected in a `BodyBuffer`
and parsed first, and its tensors then pass through the same reader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from ensemble_runtime.server.dispatch.port import Lease
from ensemble_runtime.server.gateway.admission import LARGE_BODY_BYTES, BufferedRequest, LargeBodyBuffer, view_body
from ensemble_runtime.server.gateway.errors import RequestError, bad_request, payload_too_large
from ensemble_runtime.server.gateway.protocol.files import NO_LABEL, FileLabel, find_image_layout, is_image
from ensemble_runtime.server.gateway.protocol.json_tensors import CHUNK_BYTES, MAX_METADATA_BYTES, count_commas
from ensemble_runtime.server.gateway.protocol.layouts import BodyFormat
from ensemble_runtime.server.gateway.protocol.packing import write_packed
from ensemble_runtime.server.gateway.protocol.parser import InferRequest, is_gzip, undeclared_gzip
from ensemble_runtime.server.gateway.protocol.staging import StagedInputs
from ensemble_runtime.server.gateway.response import ResponseTemplate
from ensemble_runtime.server.gateway.service import InferenceService
from ensemble_runtime.util.images.image_formats import UNKNOWN_FORMAT_HINT

INLINE_BYTES = CHUNK_BYTES
"""JSON up to this size is decoded on the event loop, and larger JSON in a thread."""
_V2 = BodyFormat.V2
_CSV = BodyFormat.CSV
_SNIFFED_BYTES = 64
_OPENING_BRACE = ord("{")
_NO_BYTES = memoryview(b"")


class BodyReader:
    """Parses the JSON header of a binary request, and copies its tensors into a lease.

    Attributes:
        held: Received bytes that cannot be consumed yet: part of the JSON header, or those of a queued request.
        is_complete: Whether every tensor has been received.
        staged: The inputs that are written to the lease once the body is complete, or None if there are none.
    """

    __slots__ = ("_json_bytes", "_length", "_next_views", "_service", "_view", "held", "is_complete", "staged")

    _view: memoryview
    """The unfilled part of the tensor that is being received."""
    _next_views: list[memoryview]
    """The tensors after it, last first."""

    def __init__(self, service: InferenceService, length: int | None, json_bytes: int) -> None:
        """`length` is the size of the body, if known in advance, and `json_bytes` that of its JSON header."""
        self._service = service
        self._length = length
        self._json_bytes = json_bytes
        self.held: bytes | bytearray | memoryview = b""
        self.is_complete = False
        self.staged: StagedInputs | None = None

    def hold(self, data: memoryview | bytes) -> None:
        """Keep a copy of `data`, because the transport reuses its buffer."""
        if not isinstance(self.held, bytearray):
            self.held = bytearray(self.held)
        self.held += data

    def take_held(self) -> memoryview:
        """Return the held bytes, and hold none."""
        held = memoryview(self.held)
        self.held = b""
        return held

    def read_json(
        self, data: memoryview | bytes
    ) -> tuple[InferRequest, ResponseTemplate | None, memoryview | bytes] | None:
        """Consume the start of the body.

        Returns:
            None while the JSON header is incomplete. Then the request, its template, and the bytes after the header.

        Raises:
            RequestError: The JSON is invalid, or contradicts the size of the body.
        """
        size = self._json_bytes
        if self.held or len(data) < size:
            self.hold(data)
            if len(self.held) < size:
                return None
            data = self.take_held()
        request, template = self._service.parse_request(bytes(data[:size]))
        if self._length is None:
            if size + request.binary_bytes > self._service.max_body:
                raise payload_too_large(self._service.max_body)
        elif self._length - size != request.binary_bytes:
            raise _size_mismatch(request, self._length - size)
        return request, template, data[size:]

    def start_tensors(self, request: InferRequest, lease: Lease, data: memoryview | bytes) -> None:
        """Direct the request's binary tensors to a lease, and consume their first bytes."""
        is_decoded = request.packed or not request.shapes  # an unopened body has no inputs
        if is_decoded and not data:
            if request.packed:
                write_packed(request.packed, lease)
            self.is_complete = True
            return
        service = self._service
        get_buffer = lease.input
        if (
            not 0 < request.binary_bytes <= LARGE_BODY_BYTES  # staging can check a large input in a thread
            or request.arrays
            or request.encoded_sizes
            or request.shared_inputs
            or service.always_stages
        ):
            self.staged = service.stage_inputs(request, lease)
            get_buffer = self.staged.get_buffer
        if len(request.binary) == 1 and len(data) == request.binary_bytes:  # the common case: one tensor, all at once
            get_buffer(request.binary[0])[:] = data
            self.is_complete = True
            return
        self._next_views = [get_buffer(index) for index in reversed(request.binary)]
        self._start_next_tensor()
        self.feed_tensors(data)

    def feed_tensors(self, data: memoryview | bytes) -> None:
        """Copy the next bytes of the tensors.

        Raises:
            RequestError: There are more bytes than the request declared.
        """
        while data:
            if self.is_complete:
                raise bad_request("the body has more bytes than the sum of its inputs' binary_data_size")
            count = min(len(self._view), len(data))
            self._view[:count] = data[:count]
            data = data[count:]
            self.advance(count)

    def get_buffer(self) -> memoryview | None:
        """Return the destination of the next tensor bytes, or None if all have been received."""
        return None if self.is_complete else self._view

    def advance(self, count: int) -> None:
        """Record that `count` bytes were received into the buffer from `get_buffer`."""
        self._view = self._view[count:]
        if not self._view:
            self._start_next_tensor()

    def close(self) -> None:
        """Drop all buffers. An idle connection keeps its last request, which must not keep memory."""
        self.held = b""
        self.staged = None
        self._view = _NO_BYTES
        self._next_views = []

    def _start_next_tensor(self) -> None:
        if self._next_views:
            self._view = self._next_views.pop()
        else:
            self._view = _NO_BYTES
            self.is_complete = True


class BodyBuffer:
    """A body that is parsed as a whole: JSON, an image, or raw bytes. It counts against the memory budget."""

    __slots__ = (
        "_commas",
        "_data",
        "_format",
        "_freed_bytes",
        "_json_bytes",
        "_label",
        "_length",
        "_query",
        "_service",
    )

    def __init__(
        self,
        service: InferenceService,
        length: int | None,
        json_bytes: int | None,
        query: Mapping[str, str] | None,
        body_format: BodyFormat,
        label: FileLabel = NO_LABEL,
    ) -> None:
        """See `InferenceCall` for the arguments."""
        self._service = service
        self._length = length
        self._json_bytes = json_bytes
        self._query = query
        self._label = label
        self._format = body_format
        self._data: bytearray | LargeBodyBuffer = bytearray()
        self._commas = 0
        self._freed_bytes = 0

    def try_append(self, owner: BufferedRequest, data: memoryview | bytes) -> bool:
        """Append `data` if the budget grants its owner the memory.

        Raises:
            RequestError: The body is too large, or has more values than any valid request.
        """
        service = self._service
        size = len(self._data) + len(data)
        if size > service.max_body:
            raise payload_too_large(service.max_body)
        if size > INLINE_BYTES and self._json_bytes is None and self._is_json(view_body(self._data) or data):
            self._commas += count_commas(data)
            service.parser.check_commas(self._commas)
        if not service.body_budget.try_reserve(owner, len(data), is_small=size <= INLINE_BYTES):
            return False
        self._append(data, size)
        return True

    def append_reserved(self, owner: BufferedRequest, data: memoryview) -> None:
        """Append bytes for which the owner has waited, and which the budget has reserved.

        Raises:
            RequestError: The body is too large.
        """
        size = len(self._data) + len(data)
        if size > self._service.max_body:
            self._service.body_budget.release(owner, len(data))
            raise payload_too_large(self._service.max_body)
        self._append(data, size)

    def parse_start(self, start: memoryview | bytes) -> tuple[InferRequest, memoryview | bytes] | None:
        """Return the request and the first bytes of its tensors, if a body that starts so needs no buffer.

        That is a small JSON body that has arrived at once, or a file of known size.

        Raises:
            RequestError: The JSON or a query parameter is invalid, or the ensemble cannot take the file.
        """
        is_complete_and_small = self._length == len(start) <= INLINE_BYTES
        if self._format is _CSV:
            return None
        if is_complete_and_small and self._json_bytes is None and start[0] == _OPENING_BRACE:
            parser = self._service.parser
            request = parser.parse(start) if self._format is _V2 else parser.parse_v1(start, self._format)
            if request.binary_bytes:
                raise _size_mismatch(request, 0)
            return request, b""
        if self._length is None or self._service.parse_file is None:
            return None
        file_request = self._parse_file(start, self._length)
        return None if file_request is None else (file_request, start)

    def has_image(self) -> bool:
        """Return whether the body is an image file."""
        return self._json_bytes is None and self._format is not _CSV and is_image(view_body(self._data))

    def is_large(self) -> bool:
        """Return whether parsing the body would block the event loop. The first CSV body imports its parser."""
        return self._format is _CSV or len(self._data) > INLINE_BYTES

    def has_bulk_json(self) -> bool:
        """Return whether parsing may create so many objects that requests must take turns."""
        json_bytes = len(self._data) if self._json_bytes is None else self._json_bytes
        return json_bytes > MAX_METADATA_BYTES or self._format is _CSV

    def parse(self) -> tuple[InferRequest, memoryview]:
        """Return the request and the bytes of its binary tensors. This has no side effects, so a thread may run it.

        Raises:
            RequestError: The body is invalid.
        """
        body = view_body(self._data)
        if self._format is _CSV:
            return self._service.parser.parse_csv(bytes(body)), _NO_BYTES
        if self._format is BodyFormat.EXPLAIN:  # it has no files
            return self._service.parser.parse_v1(body, self._format), _NO_BYTES
        file_request = None if self._service.parse_file is None else self._parse_file(body, len(body))
        if file_request is not None:
            return file_request, body
        json_end = len(body) if self._json_bytes is None else self._json_bytes
        parser = self._service.parser
        if self._json_bytes == 0:
            request = self._parse_raw(body)
        elif self.has_image():
            request = parser.parse_image(body, self._query or {}, is_v1=self._format is not _V2)
        elif self._is_unknown_file(body):
            raise bad_request(f"the request is not valid JSON, and not a known image; {UNKNOWN_FORMAT_HINT}")
        elif self._format is not _V2:
            request = parser.parse_v1(body, self._format)
        else:
            request = parser.parse(body[:json_end])
        tensors = body[json_end:]
        if len(tensors) != request.binary_bytes:
            raise _size_mismatch(request, len(tensors))
        return request, tensors or _NO_BYTES  # even an empty view would keep the body alive

    def free(self) -> None:
        """Free the body. Its share of the budget stays reserved, for the values that were parsed from it."""
        # The list holds the only reference, so that the thread below is the one that frees the memory.
        references = [self._data]
        self._data = bytearray()
        self._freed_bytes += len(references[0])
        if isinstance(references[0], LargeBodyBuffer):  # unmapping tens of MiB is slow
            asyncio.get_running_loop().run_in_executor(None, references.clear)

    def release(self, owner: BufferedRequest) -> None:
        """Free the body, and return its memory to the budget."""
        self.free()
        reserved_bytes = self._freed_bytes
        self._freed_bytes = 0
        if reserved_bytes:
            self._service.body_budget.release(owner, reserved_bytes)

    def _append(self, data: memoryview | bytes, size: int) -> None:
        """Append to the body, whose size then is `size`."""
        if size > LARGE_BODY_BYTES and isinstance(self._data, bytearray):
            self._data = LargeBodyBuffer(self._data, self._length or self._service.max_body)
        self._data.extend(data)

    def _is_json(self, start: memoryview | bytes) -> bool:
        """Return whether a body without Inference-Header-Content-Length is JSON. Content-Type is often a default."""
        if self._service.parse_file is None:
            return not is_image(start)
        return bytes(start[:_SNIFFED_BYTES]).lstrip()[:1] in (b"{", b"")

    def _is_unknown_file(self, body: memoryview) -> bool:
        """Return whether a body that is no known image was probably meant as one."""
        looks_like_json = bytes(body[:_SNIFFED_BYTES]).lstrip()[:1] in (b"{", b"[", b"")
        if looks_like_json or self._json_bytes is not None or is_gzip(body):
            return False
        return not self._service.config.transforms and find_image_layout(self._service.inputs) is not None

    def _parse_file(self, start: memoryview | bytes, size: int) -> InferRequest | None:
        """Return the request if the body is a file for the transforms."""
        parse_file = self._service.parse_file
        assert parse_file is not None
        if self._json_bytes == 0:
            request = self._service.parser.parse_raw(size)
        elif self._json_bytes is None and not self._is_json(start):
            request = parse_file(size, self._query or {}, self._format is not _V2)
        else:
            return None
        request.file_labels = {self._service.inputs[0].name: [self._label]}
        return request

    def _parse_raw(self, body: memoryview) -> InferRequest:
        try:
            return self._service.parser.parse_raw(len(body))
        except RequestError:
            if is_gzip(body):
                raise undeclared_gzip() from None
            raise


def _size_mismatch(request: InferRequest, rest: int) -> RequestError:
    return bad_request(
        f"the inputs' binary_data_size add up to {request.binary_bytes} bytes, but {rest} follow the JSON; "
        "check Inference-Header-Content-Length and Content-Length"
    )
