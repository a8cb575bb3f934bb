"""Inputs that cannot stream into the arena and are written once the body is complete.

These are JSON data, tensors in shared memory, and the datatypes that need decoding: BYTES and BF16. BOOL inputs are
validated at the same point.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.dispatch.port import Lease
from ensemble_runtime.gateway.errors import bad_request
from ensemble_runtime.gateway.protocol.json_tensors import CHUNK_BYTES
from ensemble_runtime.gateway.protocol.parser import InferRequest
from ensemble_runtime.gateway.protocol.shared_memory import SharedMemoryRegistry
from ensemble_runtime.util.wire_elements import decode_texts_into, from_bf16, validate_texts

_INLINE_COPY_BYTES = 1 << 22
"""Copying this many bytes takes about a millisecond."""


class StagedInputs:
    """The staged inputs of one request, and the lease that receives them."""

    def __init__(
        self, specs: Sequence[TensorSpec], request: InferRequest, lease: Lease, regions: SharedMemoryRegistry
    ) -> None:
        self._specs, self._request, self._lease, self._regions = specs, request, lease, regions
        self._encoded: Mapping[int, bytearray] = {index: bytearray(size) for index, size in request.encoded_sizes}

    @property
    def is_large(self) -> bool:
        """Whether `write` would block the event loop for more than a millisecond or two."""
        encoded, rows = self._encoded.values(), map(self._lease.input, range(len(self._specs)))
        return sum(map(len, encoded)) > CHUNK_BYTES or sum(map(len, rows)) > _INLINE_COPY_BYTES

    def get_buffer(self, index: int) -> memoryview:
        """Return the destination of an input's bytes: a staging buffer if it needs decoding, otherwise the arena."""
        return memoryview(self._encoded[index]) if index in self._encoded else self._lease.input(index)

    def write(self) -> None:
        """Write the inputs into the arena. This has no other side effects, so it may run in a thread.

        Raises:
            RequestError: An input's values are invalid.
        """
        for index, array in self._request.arrays:
            self.get_buffer(index)[:] = array.data.cast("B")
        for index, region_slice in self._request.shared_inputs:
            self._regions.read(region_slice, self.get_buffer(index))
        for index, raw in self._encoded.items():
            try:
                self._convert(index, raw)
            except ValueError as error:
                raise bad_request(f"inputs: '{self._specs[index].name}': {error}") from None
        for index, spec in enumerate(self._specs):
            if spec.datatype is Datatype.BOOL and self._max_byte(index) > 1:
                raise bad_request(f"inputs: the bytes of BOOL input '{spec.name}' must be 0 or 1")

    def _convert(self, index: int, raw: bytearray) -> None:
        spec = self._specs[index]
        rows = np.frombuffer(self._lease.input(index), spec.numpy)
        if not spec.text:
            rows[:] = from_bf16(raw)
        elif self._request.is_raw_text:
            rows[:] = validate_texts([bytes(raw)], spec.itemsize)
        else:
            decode_texts_into(raw, rows)

    def _max_byte(self, index: int) -> int:
        return int(np.frombuffer(self._lease.input(index), np.uint8).max(initial=0))
