"""Writes files into a lease, and checks their framing."""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.server.dispatch.port import Lease
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.gateway.items.parser import FileRequest
from ensemble_runtime.server.gateway.protocol.shared_memory import SharedMemoryRegistry
from ensemble_runtime.server.gateway.protocol.staging import StagedInputs, ValueCheck
from ensemble_runtime.util.wire_elements import LENGTH_PREFIX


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
