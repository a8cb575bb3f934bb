"""Scores a dataset on this machine: opens the output folder, starts the ensemble, and runs the pending units."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import asdict
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.config import ModelSource
from ensemble_runtime.config.transforms.spec import TransformSpec
from ensemble_runtime.errors import DataError, EnsembleError
from ensemble_runtime.migrations.scores import has_id_types
from ensemble_runtime.util.formatting import format_number
from ensemblectl.choices import ScoreFormat
from ensemblectl.client.explanations import require_explanations
from ensemblectl.client.server import describe_model
from ensemblectl.client.unknown_categories import describe_unknown_categories
from ensemblectl.data.ids import resolve_id_schema
from ensemblectl.data.inputs import FILE_IDS_MESSAGE
from ensemblectl.data.items import has_path_column, list_items
from ensemblectl.local.measured_plans import stable_hash
from ensemblectl.local.offline_plans import plan_known_job
from ensemblectl.local.private_server import OfflineServer, read_offline_manifest
from ensemblectl.local.serving import raise_on_sigterm
from ensemblectl.manifest_file import read_manifest
from ensemblectl.messages import note, progress, warn
from ensemblectl.score.dataset import Dataset, list_dataset, split_items, split_path_tables
from ensemblectl.score.parts import PartStore, Shard
from ensemblectl.score.pipeline import Pipeline, ScoreOptions

_VALUE_BYTES, _MIN_ROW_BYTES = 4, 64
"""The assumed sizes in a text file."""
_ROWS_PER_EXPLANATION = 1000


def score_dataset(
    file: Path, data: Sequence[str], out: str, *, options: ScoreOptions, profiles: Sequence[Path], shard: Shard | None
) -> dict[str, Any]:
    """Score the rows that `out` lacks, and return a summary as plain data.

    Raises:
        EnsembleError: The manifest, a model or the data is invalid, `out` belongs to another run, or I/O failed.
        Terminated: The process received SIGTERM; the run can be resumed.
    """
    dataset = _list_rows(file, data, out, options)
    needs_all_members = options.members or options.disagreement or options.explain is not None
    manifest = read_offline_manifest(file, cascade=not needs_all_members, explains=options.explain is not None)
    identity = describe_run(manifest.ensemble.spec, options)
    ids = resolve_id_schema(list(dict.fromkeys(options.ids)), dataset.sources, options.data.text_format, note)
    id_types = {name: ids.types[name] for name in ids.unified} if options.format is ScoreFormat.PARQUET else {}
    is_compatible = partial(has_id_types, id_types)
    store = PartStore.open(out, dataset, identity, f".{options.format}", shard, is_compatible)
    resumed = store.committed
    if store.pending and resumed.units:
        note(f"resuming: {resumed.units} of {len(dataset.units)} parts are complete")

    statistics: dict[str, Any] = {"resumedRows": resumed.rows}
    first_error = ""
    try:
        if store.pending:
            weight = sum(unit.weight for unit in store.pending)
            make_plan = partial(plan_known_job, rows=_estimate_rows(manifest.ensemble.spec, dataset, weight, options))
            with (
                raise_on_sigterm(),
                closing(OfflineServer(manifest, profiles, _warm_up_arrow, make_plan=make_plan)) as server,
            ):
                pipeline = Pipeline(server, dataset, store, options, ids)
                statistics |= _run(pipeline, weight)
                statistics["plannedRowsPerSecond"] = server.plan.throughput
                first_error = pipeline.first_error
        return _finish_run(store, options, first_error, is_shard=shard is not None) | statistics
    except EnsembleError:
        if shard is None:
            store.abandon()
        raise


def _estimate_rows(spec: EnsembleSpec, dataset: Dataset, weight: int, options: ScoreOptions) -> int:
    """Return about how many rows the members compute for units of this weight. A text file has only a size."""
    rows = weight
    if dataset.rows is None:
        values = sum(abs(math.prod(tensor.shape)) for tensor in spec.request_signature.inputs)
        rows = weight // max(_MIN_ROW_BYTES, values * _VALUE_BYTES)
    return rows if options.explain is None else rows * _ROWS_PER_EXPLANATION


def _list_rows(file: Path, data: Sequence[str], out: str, options: ScoreOptions) -> Dataset:
    """List the data, and check it and the options against the manifest before any model is fetched."""
    ensemble = read_manifest(file).ensemble
    model = describe_model(ensemble.metadata.name, ensemble.spec)
    model.check_parameters(options.parameters)
    model.select_outputs(options.include)
    if options.explain is not None:
        require_explanations(model)
    items = list_items(data, model, options.data, exclude=out)
    dataset = list_dataset(data, exclude=out) if items is None else split_items(items)
    text_format = options.data.text_format
    if not dataset.is_images and has_path_column(dataset.sources[0], model, text_format):
        return split_path_tables(dataset, text_format)
    if dataset.is_images and options.ids:
        raise DataError(FILE_IDS_MESSAGE)
    return dataset


def _finish_run(store: PartStore, options: ScoreOptions, first_error: str, *, is_shard: bool) -> dict[str, Any]:
    """Mark the output as complete if it is, and return its row counts."""
    totals = store.finish()
    if totals.errors > options.max_errors:  # each shard has seen only some of them
        raise DataError(f"{totals.errors:,} rows are bad, which exceeds --max-errors; see {store.errors_path}")
    if not is_shard and not totals.rows:
        raise DataError(f"no row could be scored: {first_error or 'the data has no valid rows'}")
    summary = {"out": store.out, **store.count_rows(), "parts": totals.units}
    if totals.errors:
        summary["errorFile"] = store.errors_path
    return summary


def describe_run(spec: EnsembleSpec, options: ScoreOptions) -> dict[str, str]:
    """Return hashes of everything but the data that determines the results. Locations and batch sizes do not."""
    digests = [source.sha256 for member in spec.members for source in member.sources]
    stacking = spec.combination.model
    placement = {"batch_sizes": (), "device_kinds": ()}
    members = [
        m.model_copy(update={"model": _strip(m.model), "prepare": _strip(m.prepare), **placement}) for m in spec.members
    ]
    combination = spec.combination.model_copy(update={"model": _strip(stacking)})
    settings = asdict(options) | {"max_errors": None}
    if not options.include:
        del settings["include"]  # an unset option enters no hash, so that adding one invalidates no run
    if options.explain is None:
        del settings["explain"]
    identity = {
        "manifest": stable_hash([members, spec.inputs, spec.outputs, combination]),
        "models": stable_hash([*digests, stacking and stacking.sha256]),
        "options": stable_hash(settings),
    }
    if spec.transforms:
        identity["transforms"] = stable_hash(list(map(_describe_transform, spec.transforms)))
    if spec.explanation is not None:
        identity["background"] = spec.explanation.background.sha256
    return identity


def _describe_transform(transform: TransformSpec) -> list[Any]:
    digests = {role: file.sha256 for role, file in (transform.files or {}).items()}
    return [transform.type, transform.options, digests]


def _strip(source: ModelSource | None) -> ModelSource | None:
    return source and source.model_copy(update={"uri": "", "sha256": None, "secret_name": None})


def _warm_up_arrow() -> None:
    """Convert an array while the members load, because pyarrow imports pandas on its first conversion."""
    pyarrow.array([0]).to_numpy()


def _run(pipeline: Pipeline, total: int) -> dict[str, float]:
    """Run the pipeline with a progress bar, and return its statistics."""
    started = time.monotonic()
    with progress() as bar:
        task = bar.add_task("scoring", total=total, detail="")

        def report(done: float) -> None:
            seconds = time.monotonic() - started
            detail = f"{pipeline.rows:,} rows, {format_number(pipeline.rows / seconds)} rows/s"
            detail += f", {timedelta(seconds=round(seconds * (total - done) / done))} remaining" if done else ""
            bar.update(task, completed=done, detail=detail)

        pipeline.run(report, lambda name, fraction: bar.update(task, detail=f"{name}: {fraction:.0%}"))
    if pipeline.nan_rows:
        warn(f"the result is NaN for {pipeline.nan_rows:,} rows, which get no label; check for missing values")
    unknown_categories = describe_unknown_categories(pipeline.unknown_categories)
    if unknown_categories:
        warn(unknown_categories)
    seconds = time.monotonic() - started
    return {"seconds": seconds, "rowsPerSecond": pipeline.rows / seconds}
