"""Lets the folds that get the same DataFrame share one conversion of it."""

from __future__ import annotations

from typing import Any

import numpy as np

from ensemble_runtime.programs.transforms.base import Tensors

_MAX_VALUES = 2**16
"""A larger DataFrame is not kept."""


class FrameSnapshot:
    """All that the rows of a DataFrame depend on. The code may write to it between two calls."""

    def __init__(self, frame: Any) -> None:
        self._kept: list[Any] = [frame.columns]
        """The objects whose addresses are compared, so that no other can get one of those."""
        self.content: list[Any] | None = [id(frame.columns)] if frame.size <= _MAX_VALUES else None
        """None if it cannot be compared."""
        # The public accessors create a Series for each column, which takes longer than the conversion.
        for block in frame._mgr.blocks:
            if self.content is not None:
                self._add_block(self.content, block)

    def _add_block(self, content: list[Any], block: Any) -> None:
        values = block.values
        if hasattr(values, "categories"):
            self._kept.append(block.dtype)
            content.append(id(block.dtype))
            values = values.codes
        if type(values) is not np.ndarray:
            self.content = None
            return
        if values.dtype.hasobject:
            objects = values.ravel().tolist()
            self._kept.append(objects)
            if not set(map(type, objects)) <= {bool, float, int, str, type(None)}:  # any other may be mutable
                self.content = None
        content += (values.dtype, block.mgr_locs.as_array.tobytes(), values.tobytes())


class FrameCache:
    """The rows of the latest DataFrame of some members that usually get the same arguments."""

    def __init__(self) -> None:
        self._latest: tuple[FrameSnapshot, Tensors] | None = None

    def find_rows(self, snapshot: FrameSnapshot) -> Tensors | None:
        """Return the stored rows, if they are those of an equal snapshot."""
        latest = self._latest
        return latest[1] if latest is not None and latest[0].content == snapshot.content else None

    def store_rows(self, snapshot: FrameSnapshot, rows: Tensors) -> None:
        """Replace the stored rows."""
        self._latest = None if snapshot.content is None else (snapshot, rows)
