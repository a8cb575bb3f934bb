"""Scores a dataset on this machine: opens the output folder, starts the ensemble, and runs the pending units.

A run may be stopped at any time, and resumes from the output folder. A record of saved functions must not run twice, so
the first signal lets the running records end.
"""

from __future__ import annotations

import math
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from dataclasses import asdict, dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest
from ensemble_runtime.config import ModelSource
from ensemble_runtime.config.transforms.spec import TransformSpec
from ensemble_runtime.errors import DataError, EnsembleError
from ensemble_runtime.migrations.scores import has_id_types
from ensemble_runtime.util.formatting import format_number
from ensemblectl.clients.gateway.explanations import require_explanations
from ensemblectl.clients.gateway.function_calls import RecordClient
from ensemblectl.clients.gateway.server import ServedModel, describe_model
from ensemblectl.clients.gateway.unknown_categories import describe_unknown_categories
from ensemblectl.clients.host.pool import HOSTS
from ensemblectl.data.function_records import can_send_records
from ensemblectl.data.ids import IdSchema, resolve_id_schema
from ensemblectl.data.inputs import FILE_IDS_MESSAGE
from ensemblectl.data.items import has_path_column, list_items
from ensemblectl.running.local.measured_plans import stable_hash
from ensemblectl.running.local.offline_plans import OfflinePlan, plan_known_job, plan_single_records
from ensemblectl.running.local.private_server import OfflineServer, read_offline_manifest
from ensemblectl.running.local.serving import Terminated, raise_on_sigterm
from ensemblectl.running.score.dataset import Dataset, list_dataset, split_items, split_path_tables
from ensemblectl.running.score.functions import DirectRunner, FunctionTraits, ServerRunner, read_traits
from ensemblectl.running.score.options import ScoreOptions
from ensemblectl.running.score.parts import PartStore, UnitShard
from ensemblectl.running.score.record_stream import RecordStream
from ensemblectl.running.score.streaming import UnitStream
from ensemblectl.running.score.tensor_stream import TensorStream
from ensemblectl.running.score.writer import reject_name_clashes
from ensemblectl.util.choices import ScoreFormat
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.messages import note, progress, warn

_VALUE_BYTES, _MIN_ROW_BYTES = 4, 64
"""The assumed sizes in a text file."""
_ROWS_PER_EXPLANATION = 1000
_EXCEPTIONS: dict[int, type[BaseException]] = {signal.SIGINT: KeyboardInterrupt, signal.SIGTERM: Terminated}
_ECHO_SECONDS = 1.0
"""Programs such as `timeout` send each signal both to the process and to its group."""
_MESSAGE = b"stopping after the running rows; repeat the signal to stop at once\n"


def score_dataset(
    file: Path,
    data: Sequence[str],
    out: str,
    *,
    options: ScoreOptions,
    profiles: Sequence[Path],
    shard: UnitShard | None,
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

    run = _Run(manifest, profiles, dataset, store, options, ids)
    try:
        with raise_on_sigterm(), HOSTS.keep_alive():
            run.score_pending_units()
        summary = _finish_run(store, options, run.first_error, is_shard=shard is not None)
        return summary | {"resumedRows": resumed.rows + run.stored_rows} | run.describe_speed()
    except EnsembleError:
        if shard is None:
            store.abandon()
        raise


@dataclass
class _Run:
    """Chooses how the rows reach the ensemble, and collects the statistics of its streams."""

    manifest: Manifest
    profiles: Sequence[Path]
    dataset: Dataset
    store: PartStore
    options: ScoreOptions
    ids: IdSchema
    first_error: str = ""
    stored_rows: int = 0
    """The rows that an earlier run has left in segments."""
    _rows: int = 0
    _seconds: float = 0.0
    _planned_rate: float | None = None

    def score_pending_units(self) -> None:
        if not self.store.pending:
            return
        ensemble = self.manifest.ensemble
        model = describe_model(ensemble.metadata.name, ensemble.spec)
        traits = None if model.record_results is None else read_traits(ensemble.spec)
        has_tables = not self.dataset.is_images and not self.dataset.units[0].has_paths
        if not (has_tables and self.options.explain is None and can_send_records(self.dataset.sources, model)):
            with closing(self._start_server(plan_known_job)) as server:
                arguments = (server, self.dataset, self.store, self.options, self.ids)
                self._run_stream(TensorStream(*arguments, traits))
            return

        reject_name_clashes(self.options.ids, model.outputs)
        self.stored_rows = sum(segment.rows for chain in self.store.load_segments().values() for segment in chain)
        if self.stored_rows:
            note(f"resuming: {self.stored_rows:,} rows of incomplete parts are finished")
        assert traits is not None
        if traits.can_run_directly:
            self._score_directly(model, traits)
        if self.store.pending:
            self._score_on_server(traits)

    def _score_directly(self, model: ServedModel, traits: FunctionTraits) -> None:
        writes_json = self.options.format is ScoreFormat.JSONL
        with closing(DirectRunner(self.manifest.ensemble.spec, model, traits, writes_json=writes_json)) as runner:
            if runner.start():
                stream = RecordStream(runner, model, traits, self.dataset, self.store, self.options, self.ids)
                stream.may_hand_over = True
                self._run_stream(stream)

    def _score_on_server(self, traits: FunctionTraits) -> None:
        writes_json = self.options.format is ScoreFormat.JSONL
        plan_job = plan_known_job if traits.is_vectorized else plan_single_records
        with closing(self._start_server(plan_job, shares_calls=False)) as server:
            model = server.model
            runner = ServerRunner(model, RecordClient(model, self.options.parameters, writes_json=writes_json), traits)
            self._run_stream(RecordStream(runner, model, traits, self.dataset, self.store, self.options, self.ids))

    def _start_server(self, plan_job: Callable[..., OfflinePlan], *, shares_calls: bool = True) -> OfflineServer:
        rows = _estimate_rows(self.manifest.ensemble.spec, self.dataset, self._weigh_pending_units(), self.options)
        make_plan = partial(plan_job, rows=rows)
        server = OfflineServer(
            self.manifest, self.profiles, _warm_up_arrow, make_plan=make_plan, shares_calls=shares_calls
        )
        self._planned_rate = server.planned_rate
        return server

    def _weigh_pending_units(self) -> int:
        return sum(unit.weight for unit in self.store.pending)

    def _run_stream(self, stream: UnitStream) -> None:
        started = time.monotonic()
        with _defer_stop_signals(stream.stop) if stream.keeps_rows else nullcontext():
            _run_with_progress(stream, self._weigh_pending_units())
        self._seconds += time.monotonic() - started
        self._rows += stream.rows
        self.first_error = self.first_error or stream.first_error

    def describe_speed(self) -> dict[str, float | None]:
        if not self._seconds:
            return {}
        rate = self._rows / self._seconds
        return {"seconds": self._seconds, "rowsPerSecond": rate, "plannedRowsPerSecond": self._planned_rate}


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


def _run_with_progress(pipeline: UnitStream, total: int) -> None:
    """Run a stream with a progress bar, and warn about its results."""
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


@contextmanager
def _defer_stop_signals(stop: Callable[[], None]) -> Iterator[None]:
    """Call `stop` on SIGINT or SIGTERM, and raise the signal's exception after the block, or on a second signal."""
    received: list[tuple[int, float]] = []

    def handle(number: int, _: object) -> None:
        if not received:
            received.append((number, time.monotonic()))
            stop()
            os.write(2, _MESSAGE)  # a logger may hold its lock
        elif time.monotonic() - received[0][1] > _ECHO_SECONDS:
            raise _EXCEPTIONS[number]

    # A shell makes its background jobs ignore SIGINT.
    numbers = [number for number in _EXCEPTIONS if signal.getsignal(number) is not signal.SIG_IGN]
    handlers = {number: signal.signal(number, handle) for number in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    if received:
        raise _EXCEPTIONS[received[0][0]]
