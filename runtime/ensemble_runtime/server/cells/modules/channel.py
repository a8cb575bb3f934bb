"""A connection that carries objects with tensors between two processes of one program, through shared memory.

Each side owns a buffer for its messages, and passes its descriptor whenever it has grown. The socket carries only the
position of the message. The sides take turns, so a buffer is never written while the other side still reads it.
"""

from __future__ import annotations

import io
import mmap
import os
import pickle
import socket
import struct
from typing import Any, NamedTuple

import torch

from ensemble_runtime.models.modules.trees import Tree, is_channels_last
from ensemble_runtime.util.memory_files import create_memory_file

_POSITION = struct.Struct("<QQ")
"""The offset and the size of a message's pickle, which follows its tensors."""
_ALIGNMENT = 64
_MIN_BUFFER_BYTES = 2**16
_MAX_IDLE_BYTES = 2**26
"""A larger buffer is given up with the next small message."""


class Request(NamedTuple):
    """See `batches.Call`."""

    members: tuple[str, ...]
    arguments: Tree
    runs_alone: bool


Reply = dict[str, Tree | Exception] | None
"""The result of each member, or None if the call was in flight when the GPU was lost."""


class _Place(NamedTuple):
    offset: int
    dtype: Any
    shape: tuple[int, ...]
    is_channels_last: bool


class _MessagePickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, protocol=5)
        self.tensors: list[tuple[_Place, Any]] = []
        self.tensor_bytes = 0

    def persistent_id(self, value: Any) -> Any:
        if not isinstance(value, torch.Tensor):
            return None
        place = _Place(self.tensor_bytes, value.dtype, tuple(value.shape), is_channels_last(value))
        self.tensors.append((place, value))
        self.tensor_bytes += -(-value.nbytes // _ALIGNMENT) * _ALIGNMENT
        return tuple(place)


class _MessageUnpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, buffer: mmap.mmap) -> None:
        super().__init__(file)
        self._buffer = buffer

    def persistent_load(self, place: Any) -> Any:
        return _view_tensor(self._buffer, _Place(*place))


def _view_tensor(buffer: mmap.mmap, place: _Place) -> Any:
    count = torch.Size(place.shape).numel()
    if not count:
        return torch.empty(place.shape, dtype=place.dtype)
    values = torch.frombuffer(buffer, dtype=place.dtype, count=count, offset=place.offset)
    if not place.is_channels_last:
        return values.view(place.shape)
    rows, channels, height, width = place.shape
    return values.view(rows, height, width, channels).permute(0, 3, 1, 2)


class Channel:
    """One end of a connection. One thread at a time may use it."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self._outgoing: mmap.mmap | None = None
        self._incoming: mmap.mmap | None = None

    def send(self, message: Request | Reply) -> None:
        """Send a message whose tensors are on the CPU.

        Raises:
            OSError: The other process has gone.
        """
        file = io.BytesIO()
        pickler = _MessagePickler(file)
        pickler.dump(message)
        content = file.getvalue()
        start = pickler.tensor_bytes
        descriptors = self._resize(start + len(content))
        try:
            assert self._outgoing is not None
            for place, tensor in pickler.tensors:
                _view_tensor(self._outgoing, place).copy_(tensor)
            self._outgoing[start : start + len(content)] = content
            socket.send_fds(self.connection, [_POSITION.pack(start, len(content))], descriptors)
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    def _resize(self, size: int) -> list[int]:
        """Provide a buffer of at least this size, and return its descriptor if it is a new one."""
        if self._outgoing is not None and size <= len(self._outgoing) <= max(_MAX_IDLE_BYTES, 4 * size):
            return []
        descriptor = create_memory_file("module-calls")
        os.ftruncate(descriptor, max(_MIN_BUFFER_BYTES, 2 * size))
        self._outgoing = mmap.mmap(descriptor, 0)
        return [descriptor]

    def receive(self) -> Any:
        """Wait for a message. Its tensors are valid until the next `send`.

        Raises:
            OSError: The other process has gone.
        """
        position, descriptors, *_ = socket.recv_fds(self.connection, _POSITION.size, 1)
        if not position:
            raise ConnectionResetError("the other process has gone")
        for descriptor in descriptors:
            self._incoming = mmap.mmap(descriptor, 0)
            os.close(descriptor)
        assert self._incoming is not None
        start, size = _POSITION.unpack(position)
        return _MessageUnpickler(io.BytesIO(self._incoming[start : start + size]), self._incoming).load()
