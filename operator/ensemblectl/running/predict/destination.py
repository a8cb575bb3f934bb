"""Decides where `predict` puts the large results of items, so that none of them stays in memory."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.inference import Arrays
from ensemblectl.clients.gateway.results import find_output_spec
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.file_layout import Item
from ensemblectl.data.files import TABLE_SUFFIXES
from ensemblectl.data.result_files import TABLE_NAME, ResultWriter, list_large_outputs
from ensemblectl.running.predict.rendering import format_row
from ensemblectl.util.messages import format_names, note


class ResultDestination:
    """With `--save`, large results become files in that folder. Without it, they become one-line summaries.

    Attributes:
        table: The file for the other outputs and for the paths of the large ones, if they are saved.
    """

    def __init__(
        self,
        server: ServedModel,
        items: Sequence[Item],
        save: Path | None,
        included: Sequence[str],
        *,
        has_member_outputs: bool,
        is_table: bool,
    ) -> None:
        """Check the destination before any request is sent, and raise `DataError` if it does not suit the outputs."""
        requested = server.select_outputs(included) or server.default_outputs
        large = list_large_outputs(server, requested, are_items_files=bool(items[0].files), is_table=is_table)
        self._server = server
        self._save = save
        self._writer = ResultWriter(server, large)
        self._input_paths = {Path(file.path).resolve() for item in items for file in item.files}
        self._is_one_file = False
        self.table = save
        if not large:
            return
        if save is None:
            if server.file_outputs.keys() & large:
                raise DataError(f"--save: {format_names(large)} is returned as a file; name a folder for it")
            note(f"{format_names(large)} is only summarized; pass --save FOLDER to write a file for each item")
            return
        has_file_name = bool(save.suffix) and not save.is_dir()
        self._is_one_file = has_file_name and len(items) == 1 and len(requested) == 1 and not has_member_outputs
        if save.suffix.lower() in (*TABLE_SUFFIXES, ".npz") or (has_file_name and not self._is_one_file):
            raise DataError(
                f"--save: got {save}, expected a folder, because each item has files for {format_names(large)}"
            )
        self.table = None if self._is_one_file else save / TABLE_NAME

    def reduce(self, item: Item, outputs: Arrays) -> Arrays:
        """Return the outputs of one item, with a path or a summary in place of each large one.

        Raises:
            DataError: A file cannot be written.
        """
        if self._save is not None:
            return self._writer.store(item.stem, outputs, self._write)
        reduced = dict(outputs)
        for name in filter(self._writer.is_large, outputs):
            spec = find_output_spec(name, self._server)
            assert spec is not None
            classes = self._server.classes.get(spec.of or spec.name, ())
            reduced[name] = np.array([format_row(outputs[name], spec, classes)])
        return reduced

    def _write(self, relative_path: str, content: bytes) -> None:
        assert self._save is not None
        file = self._save if self._is_one_file else self._save / relative_path
        suffix = Path(relative_path).suffix
        if file.suffix.lower() != suffix:
            file = file.with_name(file.name + suffix)
            note(f"the result is a {suffix} file, and is written to {file}")
        if file.resolve() in self._input_paths:
            raise DataError(f"--save: the result would overwrite the input {file}; choose another folder")
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content)
        except OSError as error:
            raise DataError(f"{file}: {error.strerror}") from error
