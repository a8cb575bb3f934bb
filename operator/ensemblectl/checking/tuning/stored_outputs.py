"""Lets `evaluate` use the members' outputs that `optimize` has stored for the same rows."""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_runtime.config.combining.stacking import is_stacked
from ensemble_runtime.errors import EnsembleError
from ensemblectl.checking.tuning.client import MAX_ROW_BYTES, build_config, prepare_request, run_command
from ensemblectl.checking.tuning.commands import RECALL
from ensemblectl.data.item_rows import split_items
from ensemblectl.data.labels import HeldOutSet
from ensemblectl.running.local.models import write_cache
from ensemblectl.running.local.profile_store import get_default_root
from ensemblectl.util.messages import note


@dataclass(frozen=True)
class StoredOutputs:
    """The outputs that a server would return with `return_members`, and the members' costs."""

    outputs: Mapping[str, Any]
    seconds: Mapping[str, float]
    """Each member's device time per row, as `optimize` has measured it."""


def mark_optimized(name: str, data: Path) -> None:
    """Record that outputs may be stored for an ensemble and a data file. Looking for them takes a few seconds."""
    write_cache(_locate_marker(name, data))


def recall_outputs(ensemble: InferenceEnsemble, data: Path, held_out: HeldOutSet) -> StoredOutputs | None:
    """Return the stored outputs, if they are for these very rows, models and settings.

    Args:
        ensemble: An ensemble without a cascade. Its transforms, if any, make one row of each item.
        data: The file that `held_out` was read from.
        held_out: The rows, and the output to evaluate.
    """
    spec = ensemble.spec
    if held_out.output.text or is_stacked(spec.inputs) or not _locate_marker(ensemble.metadata.name, data).exists():
        return None
    try:
        arrays = held_out.arrays
        if spec.transforms:
            rows = split_items(spec, arrays, max_bytes=MAX_ROW_BYTES)
            if len(rows.items) != len(next(iter(arrays.values()))):
                return None
            arrays = rows.inputs
        return _run_recall(ensemble, arrays)
    except EnsembleError as error:  # a server falls back to FP32 where a trial fails, or reports the same error
        note(f"cannot use the outputs that `optimize` has stored: {error}")
        return None


def _run_recall(ensemble: InferenceEnsemble, arrays: Mapping[str, Any]) -> StoredOutputs | None:
    with tempfile.TemporaryDirectory() as name:
        report = run_command(RECALL, prepare_request(build_config(ensemble), arrays, Path(name)))
        if not report:
            return None
        note("using the outputs and times that `optimize` has stored for these rows")
        with np.load(Path(name) / "outputs.npz", allow_pickle=False) as file:
            return StoredOutputs(dict(file), report["seconds"])


def _locate_marker(name: str, data: Path) -> Path:
    key = hashlib.sha256(repr((name, data.resolve())).encode()).hexdigest()
    return get_default_root().parent / "optimized" / key
