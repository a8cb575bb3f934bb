"""Finds the cheapest precisions, members and cascade at which the combined output still agrees with FP32."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_runtime.commands.base import parse_request
from ensemble_runtime.config import DeviceKind, Member, RuntimeConfig, features
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.transforms.spec import (
    has_postprocess,
    keeps_outputs,
    list_gpu_bound_members,
    list_module_members,
)
from ensemble_runtime.errors import DataError, DeviceUnavailableError
from ensemblectl.checking.optimize.commands import OPTIMIZE, OptimizationRequest, ProgramTrials
from ensemblectl.checking.optimize.optimized_manifest import check_saved_results, write_optimization
from ensemblectl.checking.optimize.report import OptimizationReport
from ensemblectl.checking.tuning.client import MAX_ROW_BYTES, build_config, drop_cascade, prepare_request, run_command
from ensemblectl.checking.tuning.search_scope import SearchedParts, find_scope
from ensemblectl.checking.tuning.stored_outputs import mark_optimized
from ensemblectl.data.annotations import BoxLabels
from ensemblectl.data.inputs import DataOptions
from ensemblectl.data.item_rows import ItemRows, count_items, run_split, split_items, write_items
from ensemblectl.data.labels import Arrays, HeldOutSet, read_held_out, with_item_outputs
from ensemblectl.util.choices import SearchPart
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.messages import note

_ALL_ROWS = 2**30
_MAX_ITEM_BYTES = 2 * MAX_ROW_BYTES
"""Only whole items count towards the test, and each may have several rows."""


@dataclass(frozen=True)
class OptimizeOptions:
    """The rows on which to search, what to search, and how closely the results must agree with FP32."""

    data: Path
    labels: str | None
    target: str | None
    reading: DataOptions
    agreement: float
    tolerance: float
    max_rows: int | None
    search: frozenset[SearchPart] | None = None
    """The parts of a joint search. Without them only precisions change, and FP32 keeps the manifest's cascade."""


@dataclass(frozen=True)
class Optimization:
    """The report on the chosen configuration, and the ensemble that it was chosen for."""

    report: OptimizationReport
    ensemble: InferenceEnsemble
    members: Sequence[Member]
    """The members with their digests."""

    def write(self, file: Path) -> None:
        """Write the configuration into the manifest.

        Raises:
            DataError: The manifest has changed, or cannot be edited.
        """
        if read_manifest(file, to_evaluate=True).ensemble.spec != self.ensemble.spec:
            raise DataError(f"--write: {file} was edited during the run; run the command again")
        check_saved_results(file, self.report, self.members)
        write_optimization(file, self.report, self.members)


def optimize_ensemble(file: Path, options: OptimizeOptions) -> Optimization:
    """Choose the cheapest configuration on the rows of a file.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the data is unfit or too small.
    """
    ensemble, scope = _read_ensemble(file, options)
    held_out = read_held_out(ensemble, options.data, options.labels, options.reading, options.target)
    has_rule = rule_traits(ensemble.spec.combination.rule).combines
    compares_items = _compares_items(ensemble.spec)
    if ensemble.spec.transforms and not compares_items:
        held_out = _split_into_rows(ensemble.spec, held_out, one_per_item=scope is not None)
    replaces_cascade = scope is not None and SearchPart.CASCADE in scope.searched
    config = build_config(drop_cascade(ensemble) if replaces_cascade else ensemble)
    with tempfile.TemporaryDirectory() as name:
        if _runs_program_on_gpu(ensemble.spec, config):
            fields = _prepare_program(ensemble.spec, config, held_out.arrays, Path(name))
        elif compares_items:
            fields = _prepare_items(ensemble.spec, config, held_out.arrays, Path(name))
        else:
            fields = dict(prepare_request(config, held_out.arrays, Path(name)))
        fields |= {"agreement": options.agreement, "tolerance": options.tolerance, "maxRows": options.max_rows}
        if scope is not None and has_rule:  # the rule Transform leaves only the precisions
            fields["scope"] = scope.to_request()
        request = parse_request(OptimizationRequest, fields)
        if options.labels is not None:
            request = request.model_copy(update={"labelled": held_out.output})
            np.save(Path(name) / "truth.npy", _read_targets(ensemble.spec, held_out, request), allow_pickle=False)
        report = run_command(OPTIMIZE, request)
    assert report is not None
    mark_optimized(ensemble.metadata.name, options.data)
    if scope is not None:
        report |= {"searched": [part.value for part in scope.searched], "notSearched": dict(scope.skipped)}
    return Optimization(report, ensemble, config.members)


def _compares_items(spec: EnsembleSpec) -> bool:
    """Return whether the user's code computes the results, so that agreeing rows do not imply agreeing results."""
    return has_postprocess(spec) or not rule_traits(spec.combination.rule).combines


def _runs_program_on_gpu(spec: EnsembleSpec, config: RuntimeConfig) -> bool:
    """Return whether a GPU of this machine would run a saved program's own modules.

    Raises:
        DeviceUnavailableError: The members have no precision other than the program's own without one.
    """
    gpus = {device.name for device in config.devices if device.kind is DeviceKind.GPU}
    gpu_members = {cell.member for cell in config.cells if cell.device in gpus}
    bound_members = list_gpu_bound_members(spec)
    if gpu_members.intersection([*list_module_members(spec), *bound_members]):
        return True
    if bound_members:
        raise DeviceUnavailableError(
            "the program was saved on a GPU, and its precisions apply only there; run `optimize` on a machine with one"
        )
    return False


def _prepare_program(spec: EnsembleSpec, config: RuntimeConfig, items: Arrays, folder: Path) -> dict[str, Any]:
    """Write the items, and return the fields of a request that runs the whole program on them."""
    split = write_items(spec, items, folder, max_bytes=_MAX_ITEM_BYTES)
    program = ProgramTrials(samples=None if spec.verification is None else spec.verification.source)
    rows = sum(map(count_items, split.batches))
    return {"config": config, "folder": folder, "rows": rows, "items": split, "program": program}


def _read_ensemble(file: Path, options: OptimizeOptions) -> tuple[InferenceEnsemble, SearchedParts | None]:
    ensemble = read_manifest(file, to_evaluate=True).ensemble
    spec = ensemble.spec
    if conflict := features.explain_exclusion(spec, features.OPTIMIZE):
        raise DataError(conflict)
    compares_parts = not _compares_items(spec) and not keeps_outputs(spec)
    if options.labels is not None and compares_parts:
        raise DataError(
            "--labels: they belong to whole items, and results are compared on the rows that the transforms make; "
            "omit them, and check the result with `ensemblectl evaluate`"
        )
    scope = None if options.search is None else find_scope(spec, options.search)
    if scope is not None and not scope.searched:
        reasons = "; ".join(f"{part}: {reason}" for part, reason in scope.skipped.items())
        raise DataError(f"--search: nothing can be searched; {reasons}")
    if scope is None or SearchPart.CASCADE not in scope.searched:
        read_manifest(file)  # a cascade that stays must have its thresholds
    return ensemble, scope


def _prepare_items(spec: EnsembleSpec, config: RuntimeConfig, items: Arrays, folder: Path) -> dict[str, Any]:
    """Write the items and all their rows, and return the fields of a request that compares whole results."""
    split = write_items(spec, items, folder, max_bytes=_MAX_ITEM_BYTES, rows_per_item=_ALL_ROWS)
    rows = run_split(split)
    np.save(folder / "items.npy", rows.items)
    total = len(next(iter(items.values())))
    count = int(rows.items[-1]) + 1
    is_truncated = sum(path.stat().st_size for path in folder.glob("rows-*.npy")) >= _MAX_ITEM_BYTES
    if is_truncated:  # the last item may lack rows
        count -= 1
    note(f"comparing the whole results of {count:,} of {total:,} items")
    return dict(prepare_request(config, rows.inputs, folder)) | {"items": split, "rows": count}


def _split_into_rows(spec: EnsembleSpec, held_out: HeldOutSet, *, one_per_item: bool) -> HeldOutSet:
    """Return the rows that the members see, on which the results are compared."""
    rows = split_items(spec, held_out.arrays, max_bytes=MAX_ROW_BYTES)
    if one_per_item:
        rows = _choose_independent_rows(rows)
    total = len(next(iter(held_out.arrays.values())))
    note(f"comparing on {len(rows.items):,} rows that the transforms make of {rows.items[-1] + 1:,} of {total:,} items")
    labels = held_out.labels
    if isinstance(labels, BoxLabels):
        raise DataError(
            "--labels: the boxes belong to whole items, and not to the rows that the transforms make; omit them"
        )
    return replace(held_out, arrays=rows.inputs, labels=None if labels is None else labels[rows.items])


def _choose_independent_rows(rows: ItemRows) -> ItemRows:
    """Keep a random row of each item. Its flips or windows resemble each other, which would make the bound too high."""
    _, starts, counts = np.unique(rows.items, return_index=True, return_counts=True)
    if len(starts) == len(rows.items):
        return rows
    kept = starts + np.random.default_rng(0).integers(counts)
    return ItemRows({name: values[kept] for name, values in rows.inputs.items()}, rows.items[kept])


def _read_targets(spec: EnsembleSpec, held_out: HeldOutSet, request: OptimizationRequest) -> Any:
    """Return the labels as targets. Boxes and variable shapes need the coordinates and the shape of real results."""
    if held_out.is_converted and not isinstance(held_out.labels, BoxLabels):
        return held_out.labels
    run_command(OPTIMIZE, request.model_copy(update={"preview": True}))
    preview = np.load(request.folder / "preview.npy")
    rows = len(next(iter(held_out.arrays.values())))
    results = np.broadcast_to(np.fmax.reduce(preview), (rows, *preview.shape[1:]))
    return held_out.targets(with_item_outputs(spec), results)
