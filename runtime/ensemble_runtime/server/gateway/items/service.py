"""Lets the HTTP and gRPC servers treat a request of items like a request of rows.

With transforms, a request may hold files, and its results are not in the arena. This service replaces the parts that
differ: the parser, the staging of the inputs, and the encoder.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import prod
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.transforms.apps import choose_app_timeout
from ensemble_runtime.config.transforms.spec import find_functions_options, runs_records
from ensemble_runtime.data.tables.file_values import NAME_SUFFIX, TYPE_SUFFIX
from ensemble_runtime.programs.transforms.base import Tensors
from ensemble_runtime.programs.transforms.http_requests import HttpRequest
from ensemble_runtime.server.dispatch.port import Lease, OverloadedError, Pipeline, RequestTooLargeError
from ensemble_runtime.server.gateway.errors import RequestError, bad_request
from ensemble_runtime.server.gateway.items.encoder import ItemEncoder
from ensemble_runtime.server.gateway.items.parser import FileRequest, ItemParser
from ensemble_runtime.server.gateway.items.record_parser import RecordParser
from ensemble_runtime.server.gateway.items.result_encoder import ResultEncoder
from ensemble_runtime.server.gateway.protocol.files import FileLabel
from ensemble_runtime.server.gateway.protocol.parser import InferRequest
from ensemble_runtime.server.gateway.protocol.shared_memory import SharedMemoryRegistry
from ensemble_runtime.server.gateway.protocol.staging import StagedInputs, ValueCheck
from ensemble_runtime.server.gateway.service import InferenceService
from ensemble_runtime.server.gateway.telemetry.progress import ProgressTable
from ensemble_runtime.server.shm.gateway_tables import GatewayTables
from ensemble_runtime.util.wire_elements import LENGTH_PREFIX

if TYPE_CHECKING:
    from ensemble_runtime.server.dispatch.transforms.leases import ItemLease
    from ensemble_runtime.server.dispatch.transforms.pipeline import ItemPipeline

_TEXT_OBJECT_BYTES = 48
"""The memory of a `bytes` object and of the reference to it, apart from its content."""


class ItemService(InferenceService):
    """Serves the request signature from a pipeline whose leases hold items."""

    def __init__(self, pipeline: Pipeline[Lease], tables: GatewayTables | None = None, gateway: int = 0) -> None:
        super().__init__(pipeline, tables, gateway)
        self.inputs = pipeline.config.request_signature.inputs
        self.value_check = ValueCheck(self.inputs)
        self._unpadded_inputs = [index for index, spec in enumerate(self.inputs) if spec.is_unpadded]
        self._itemsizes = [spec.itemsize for spec in self.inputs]
        self.always_stages = True
        self.progress = ProgressTable()

    def use_pipeline(self, pipeline: Pipeline[Lease], revision: str | None = None) -> None:
        """See `InferenceService.use_pipeline`."""
        super().use_pipeline(pipeline, revision)
        self.functions = functions = find_functions_options(self.config)
        if functions is not None and functions.app is not None:  # an upload holds no worker
            self.receive_seconds = choose_app_timeout(self.config.serving, functions.app, is_sync=False)
        parser_class = RecordParser if runs_records(self.config) else ItemParser
        parser = parser_class(self.config, pipeline.max_rows)
        self.parser = parser
        self.parse_file = parser.parse_file if parser.accepts_files else None
        has_last_function = functions is not None and functions.outputs is not None
        encoder_class = ResultEncoder if has_last_function else ItemEncoder
        self.encoder = encoder_class(self.config, self.regions, revision)

    def try_lease(self, request: InferRequest) -> Lease | None:
        """Lease memory for a request's items, or return None if there is none now.

        Raises:
            RequestError: 503 until the ensemble has been ready once, and 413 if the items can never fit.
        """
        pipeline = cast("ItemPipeline", self.pipeline)
        if request.body is None:
            lease = self._try_allocate(self._lease_inputs, request, pipeline)
        else:
            lease = self._try_allocate(pipeline.lease_body, request.body, len(request.body))
        if lease is not None and isinstance(self.encoder, ResultEncoder):
            self.encoder.choose_result_form(request, lease)
        return cast("Lease | None", lease)

    def try_lease_request(self, request: HttpRequest) -> ItemLease | None:
        """Like `try_lease`, for a request to a web app."""
        return self._try_allocate(cast("ItemPipeline", self.pipeline).lease_body, tuple(request), len(request.body))

    def _try_allocate(self, allocate: Callable[..., ItemLease], *arguments: Any) -> ItemLease | None:
        if not self._was_ready[0]:
            self._check_ready()
        try:
            return allocate(*arguments)
        except OverloadedError as error:
            self._overload = error.with_traceback(None)  # its frames hold the request
            return None
        except RequestTooLargeError as error:
            raise RequestError(413, str(error)) from None

    def _lease_inputs(self, request: InferRequest, pipeline: ItemPipeline) -> ItemLease:
        shapes: list[tuple[int, ...] | None] = list(request.shapes)
        sizes = [request.rows * prod(shape) * self._itemsizes[index] for index, shape in enumerate(request.shapes)]
        if isinstance(request, FileRequest):
            for index, size in request.file_bytes.items():
                shapes[index] = None
                sizes[index] = size
        for index in self._unpadded_inputs:
            sizes[index] = _measure_texts(request, index)
        lease = pipeline.lease(request.rows, shapes, sizes)
        if request.item_shapes is not None:
            lease.set_item_shapes(request.item_shapes)
        if request.file_labels is not None and isinstance(self.parser, RecordParser):
            lease.file_labels = [_encode_labels(request.file_labels, item) for item in range(request.rows)]
        return lease

    def stage_inputs(self, request: InferRequest, lease: Lease) -> StagedInputs:
        """See `InferenceService.stage_inputs`."""
        if isinstance(request, FileRequest):
            return StagedFiles(self.inputs, request, lease, self.regions)
        return super().stage_inputs(request, lease)

    def sample_request(self, lease: Lease) -> None:
        """Do nothing. The transform dispatcher itself passes items or rows to the analysis."""


def _encode_labels(labels: Mapping[str, Sequence[FileLabel]], item: int) -> Tensors:
    tensors = {}
    for input_name, own_labels in labels.items():
        name, media_type = own_labels[item]
        tensors[input_name + NAME_SUFFIX] = np.array(name.encode(errors="replace"), object)
        tensors[input_name + TYPE_SUFFIX] = np.array(media_type.encode(errors="replace"), object)
    return tensors


def _measure_texts(request: InferRequest, index: int) -> int:
    """Return about the memory of an unpadded input, from whichever form the request has it in."""
    size = _TEXT_OBJECT_BYTES * request.rows * prod(request.shapes[index])
    if request.packed:
        texts: Any = request.packed[index]
        return size + sum(map(len, texts))
    buffer_sizes = dict(request.encoded_sizes)
    for part in request.parts:
        if part.index == index:
            size += buffer_sizes[part.source] if isinstance(part.source, int) else part.source.nbytes
    return size + buffer_sizes.get(index, 0)


class StagedFiles(StagedInputs):
    """The inputs of a request with files. A lease holds each file after its length, as a BYTES tensor does."""

    _request: FileRequest

    def __init__(
        self, specs: Sequence[TensorSpec], request: FileRequest, lease: Lease, regions: SharedMemoryRegistry
    ) -> None:
        super().__init__(specs, request, lease, regions, ValueCheck(specs, skipped=request.file_bytes))

    def get_buffer(self, index: int) -> memoryview:
        """See `StagedInputs.get_buffer`."""
        buffer = super().get_buffer(index)
        return buffer[LENGTH_PREFIX.size :] if self._request.is_raw_file else buffer

    def write(self) -> None:
        """See `StagedInputs.write`."""
        super().write()
        if self._request.is_raw_file:
            LENGTH_PREFIX.pack_into(self._lease.input(0), 0, self._request.binary_bytes)
        for index in self._request.file_bytes:
            _check_framing(self._specs[index].name, self._lease.input(index), self._request.rows)


def _check_framing(name: str, tensor: memoryview, count: int) -> None:
    """Check that a BYTES tensor consists of `count` files."""
    position = 0
    for item in range(count):
        if position + LENGTH_PREFIX.size > len(tensor):
            raise bad_request(f"inputs: '{name}': got {item} files, expected {count}, each after its length")
        (size,) = LENGTH_PREFIX.unpack_from(tensor, position)
        if not size:
            raise bad_request(f"inputs: '{name}': item {item} is empty; expected a file")
        position += LENGTH_PREFIX.size + size
    if position != len(tensor):
        raise bad_request(
            f"inputs: '{name}': got {len(tensor)} bytes, but the lengths of its files add up to {position}; put the "
            "size of each file before it, as a four-byte little-endian integer"
        )
