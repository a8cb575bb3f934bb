"""Provides `evaluate` with the outputs that `optimize` has stored, so that it need not serve the ensemble."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import numpy as np

from ensemble_runtime.models.evaluation.agreement import OfflineCombiner
from ensemble_runtime.util.npz import write_npz
from ensemblectl.checking.tuning.commands import RecallRequest
from ensemblectl.checking.tuning.report import NoReport, RecalledOutputs
from ensemblectl.checking.tuning.variants import VariantRunner

_MAX_MISSING_SHARE = 0.5
"""If a member lacks more rows, a server with its larger batches is the faster way to run them."""


def recall_outputs(request: RecallRequest, cache: Path, emit: Callable[[object], None]) -> RecalledOutputs | NoReport:
    """Complete the stored outputs, and write them to `outputs.npz` in the folder, named as in `return_members`.

    Returns:
        Each member's `seconds` per row and `unknownCategories`; nothing if too few outputs are stored.

    Raises:
        EnsembleError: A member cannot be loaded, or fails on the missing rows.
    """
    config = request.config
    runner = VariantRunner(config, request.folder, cache, emit)
    variants = [runner.open_variant(member) for member in runner.members]
    rows = np.arange(request.rows)
    if any(len(variant.find_missing_rows(rows)) > _MAX_MISSING_SHARE * len(rows) for variant in variants):
        return {}
    runner.require(variants, rows, "running the rows that optimize has not used")

    outputs = {variant.member.name: variant.get_outputs(rows) for variant in variants}
    combined, _ = OfflineCombiner(config, runner.stacking_model, {}).combine(list(outputs.values()))
    arrays = {}
    for index, spec in enumerate(config.outputs):
        arrays[spec.name] = combined[index]
        arrays |= {f"{spec.name}@{name}": own[index] for name, own in outputs.items()}
    write_npz(request.folder / "outputs.npz", arrays)
    return {
        "seconds": {variant.member.name: variant.seconds for variant in variants},
        "unknownCategories": {x.member.name: x.results.unknown_categories for x in variants if x.results is not None},
    }
