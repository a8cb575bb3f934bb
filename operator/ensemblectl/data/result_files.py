"""Turns the large results of an item into files: those that are files already, and maps such as masks."""

from __future__ import annotations

import mimetypes
import threading
from collections.abc import Callable, Mapping, Sequence
from io import BytesIO
from pathlib import PurePosixPath
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import OutputKind
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.results import find_output_spec
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.items import find_layout
from ensemblectl.data.readers.formats import import_pillow

Arrays = Mapping[str, NDArray[Any]]

TABLE_NAME = "predictions.jsonl"
"""The file beside the large results that holds the other outputs."""


def list_large_outputs(
    server: ServedModel, requested: Sequence[str], *, are_items_files: bool, is_table: bool = False
) -> list[str]:
    """Return those of the requested or else the default outputs that are stored as one file for each item.

    For a table of paths, an output without a `kind` stays in its row, as it does for any other table.
    """
    names = []
    for name in requested or server.default_outputs:
        spec = server.outputs[name]
        follows_the_file = are_items_files and not spec.fixed and spec.kind is not OutputKind.DETECTION
        stays_in_row = is_table and spec.kind is None
        if name in server.file_outputs or (follows_the_file and not stays_in_row):
            names.append(name)
    return names


class ResultFileWriter:
    """Names and encodes large results. The first large output is STEM.SUFFIX, and each other OUTPUT/STEM.SUFFIX."""

    def __init__(self, server: ServedModel, large_outputs: list[str]) -> None:
        self._server = server
        self._large_outputs = large_outputs
        self._suffixes = find_layout(server).result_suffixes
        self._paths: set[str] = set()
        self._lock = threading.Lock()

    def is_large(self, name: str) -> bool:
        """Return whether an output, or a member's own output, is stored in files."""
        spec = find_output_spec(name, self._server)
        return spec is not None and spec.name in self._large_outputs

    def store(self, stem: str, outputs: Arrays, write: Callable[[str, bytes], None]) -> Arrays:
        """Write the large outputs of one item, and return its outputs with their relative paths in their place.

        Raises:
            DataError: A path leaves the folder, or belongs to another result.
        """
        stored = dict(outputs)
        for name in filter(self.is_large, outputs):
            content, suffix = self._encode(name, outputs[name])
            folder = "" if name == self._large_outputs[0] else f"{name}/"
            path = self._claim(f"{folder}{stem}{suffix}")
            write(path, content)
            stored[name] = np.array([path], np.str_)
        return stored

    def _claim(self, path: str) -> str:
        if path.startswith("/") or ".." in PurePosixPath(path).parts:
            raise DataError(f"the result {path} would be outside the output folder; rename its input")
        with self._lock:
            if path in self._paths:
                raise DataError(f"two results are named {path}; rename one of their inputs")
            self._paths.add(path)
        return path

    def _encode(self, name: str, batch: NDArray[Any]) -> tuple[bytes, str]:
        """Return the content and the suffix of a batch of one item."""
        if name in self._server.file_outputs:
            media_type = self._server.file_outputs[name][0]
            return batch.item(), self._suffixes.get(media_type) or mimetypes.guess_extension(media_type) or ".bin"
        values = np.asarray(batch)[0]
        content = BytesIO()
        if _is_greyscale_mask(values):
            import_pillow().fromarray(values.astype(np.uint8)).save(content, "PNG")
            return content.getvalue(), ".png"
        np.save(content, values, allow_pickle=False)
        return content.getvalue(), ".npy"


def _is_greyscale_mask(values: NDArray[Any]) -> bool:
    if values.ndim != 2 or values.dtype.kind not in "biu" or not values.size:
        return False
    return bool(values.min() >= 0 and values.max() <= np.iinfo(np.uint8).max)
