"""Keeps the members' outputs for a data set, so that no member runs twice on a row in one precision.

Entries live in the engine cache, which bounds their size, and keys them by the model's content, the member's settings,
the machine and the library versions.
"""

from __future__ import annotations

import hashlib
import io
import json
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from pydantic import TypeAdapter

from ensemble_runtime.config import Member, RuntimeConfig
from ensemble_runtime.config.calibration import TensorRange
from ensemble_runtime.config.verification import hash_member
from ensemble_runtime.data.storage.artifacts import ArtifactCache
from ensemble_runtime.data.storage.cache import FetchedModel
from ensemble_runtime.models.engines.registry import open_artifacts
from ensemble_runtime.models.evaluation.metrics import Array
from ensemble_runtime.util.npz import write_npz
from ensemblectl.checking.tuning.trials import TrialResult, join_rows

Ranges = dict[str, tuple[TensorRange, float]]
"""See `TrialResult.ranges`."""

_RANGES = TypeAdapter(Ranges)
_MAX_ENTRY_BYTES = 2**28
"""Larger outputs, such as masks, would evict the compiled models."""


@dataclass(frozen=True)
class RowResults:
    """The outputs of one member, in one precision, for some rows of the data."""

    rows: Array
    """The distinct positions of the rows in the data."""
    outputs: list[Array]
    seconds: Array
    """The device time of each row; NaN if it ran only for the calibration."""
    memory_bytes: int
    unknown_categories: Counter[str]

    @classmethod
    def from_trial(cls, rows: Array, result: TrialResult, *, is_timed: bool = True) -> RowResults:
        """Return the results of a trial on these rows."""
        seconds = np.full(len(rows), result.seconds / len(rows) if is_timed else np.nan)
        return cls(rows, result.outputs, seconds, result.memory_bytes, result.unknown_categories)

    def take(self, rows: Array) -> list[Array]:
        """Return the outputs of rows that are present."""
        order = np.argsort(self.rows)
        positions = order[np.searchsorted(self.rows, rows, sorter=order)]
        return [values[positions] for values in self.outputs]

    def join(self, other: RowResults) -> RowResults:
        """Return these results with the further rows of `other`.

        Raises:
            DataError: The rows differ in shape.
        """
        is_new = ~np.isin(other.rows, self.rows)
        outputs = [join_rows([old, new[is_new]]) for old, new in zip(self.outputs, other.outputs, strict=True)]
        is_calibration = np.isnan(other.seconds).all()
        return RowResults(
            np.concatenate([self.rows, other.rows[is_new]]),
            outputs,
            np.concatenate([self.seconds, other.seconds[is_new]]),
            self.memory_bytes if is_calibration else other.memory_bytes,
            self.unknown_categories + other.unknown_categories,
        )


class OutputCache:
    """The stored results of an ensemble's members for one data set."""

    def __init__(self, config: RuntimeConfig, folder: Path, files: Mapping[str, FetchedModel]) -> None:
        """`folder` holds the rows, as `run_trials` reads them, and `files` the models by their member's name."""
        self._config = config
        self._files = files
        self._data_digests = []
        for index in range(len(config.inputs)):
            for name in (f"{index}.npy", f"{index}.shapes.npy"):
                with (folder / name).open("rb") as file:
                    self._data_digests.append(hashlib.file_digest(file, "sha256").hexdigest())

    def read_results(self, member: Member) -> RowResults | None:
        """Return the stored results of a member in its precision, if there are any."""
        content = self._open(member).read(self._name_entry(member, "outputs"))
        if content is None:
            return None
        with np.load(io.BytesIO(content), allow_pickle=False) as arrays:
            outputs = [arrays[f"output{index}"] for index in range(len(self._config.outputs))]
            unknown_categories = Counter[str](json.loads(arrays["unknown"].item()))
            return RowResults(arrays["rows"], outputs, arrays["seconds"], int(arrays["memory"]), unknown_categories)

    def write_results(self, member: Member, results: RowResults) -> None:
        """Replace the stored results of a member in its precision."""
        if sum(values.nbytes for values in results.outputs) > _MAX_ENTRY_BYTES:
            return
        arrays = {f"output{index}": values for index, values in enumerate(results.outputs)}
        arrays["rows"] = results.rows
        arrays["seconds"] = results.seconds
        arrays["memory"] = np.array(results.memory_bytes)
        arrays["unknown"] = np.array(json.dumps(results.unknown_categories))
        buffer = io.BytesIO()
        write_npz(buffer, arrays)
        self._open(member).write(self._name_entry(member, "outputs"), buffer.getbuffer())

    def read_ranges(self, member: Member, rows: Array) -> Ranges | None:
        """Return the stored calibration of a member on these rows, if there is one."""
        content = self._open(member).read(self._name_entry(member, f"ranges {rows.tolist()}"))
        return None if content is None else _RANGES.validate_json(bytes(content))

    def write_ranges(self, member: Member, rows: Array, ranges: Ranges) -> None:
        """Store the calibration of a member on these rows."""
        self._open(member).write(self._name_entry(member, f"ranges {rows.tolist()}"), _RANGES.dump_json(ranges))

    def _open(self, member: Member) -> ArtifactCache:
        # User code may read anything, so no digest shows that its outputs still apply.
        runs_user_code = any(source.allow_code for source in member.sources)
        if runs_user_code or member.dropout:
            return ArtifactCache()
        config = self._config
        device_name = next(cell.device for cell in config.cells if cell.member == member.name)
        device = next(device for device in config.devices if device.name == device_name)
        outputs = config.combination.to_member_outputs(config.outputs)
        return open_artifacts(member, self._files[member.name].path, (*config.inputs, *outputs), device)

    def _name_entry(self, member: Member, content: str) -> str:
        config = self._config
        file = self._files[member.name]
        settings = hash_member(member, file.sha256, config.inputs, config.outputs, config.predictions).settings
        prepare_digest = None if file.prepare is None else file.prepare.sha256
        return repr((content, self._data_digests, file.sha256, prepare_digest, settings, member.engines))
