"""Inputs that cannot go into the arena as they arrive, and are put there once the request is whole.

These are numbers from JSON, tensors in shared memory, and those whose bytes the arena has otherwise: text and BF16.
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
"""Written in about a millisecond."""


class StagedInputs:
    """Those of one request, and the rows that they are for."""

    def __init__(
        self, specs: Sequence[TensorSpec], request: InferRequest, lease: Lease, regions: SharedMemoryRegistry
    ) -> None:
        self._specs, self._request, self._lease, self._regions = specs, request, lease, regions
        self._encoded: Mapping[int, bytearray] = {index: bytearray(size) for index, size in request.encoded_sizes}

    @property
    def is_large(self) -> bool:
        """Whether `write` would hold up others for more than a millisecond or two."""
        encoded, rows = self._encoded.values(), map(self._lease.input, range(len(self._specs)))
        return sum(map(len, encoded)) > CHUNK_BYTES or sum(map(len, rows)) > _INLINE_COPY_BYTES

    def get_buffer(self, index: int) -> memoryview:
        """Where the bytes of an input go; those of the others go into the arena."""
        return memoryview(self._encoded[index]) if index in self._encoded else self._lease.input(index)

    def write(self) -> None:
        """Write them into the arena; changes nothing else, so that a thread may do it.

        Raises:
            RefusedError: They are not what the inputs take.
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
