"""Checks the preprocessing on the stored requests, and the postprocessing on the stored outputs."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Mapping

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.comparison import StepMismatch
from ensemble_runtime.checks.json_leaves import ListVaryingKeys
from ensemble_runtime.checks.requests import ClockUse, StoredRequest
from ensemble_runtime.checks.results import (
    PairedValues,
    allow_decisions,
    find_decoding_mismatches,
    find_feature_mismatches,
)
from ensemble_runtime.checks.samples import REPLICA_REQUESTS, read_samples
from ensemble_runtime.checks.tolerances import get_tolerance
from ensemble_runtime.config import DeviceKind, Precision, RuntimeConfig
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.config.transforms.spec import (
    Transformable,
    find_functions_options,
    has_gpu_function,
    has_side_effects,
    list_gpu_bound_members,
)
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.data.storage.cache import FetchedModel, verified_path
from ensemble_runtime.errors import VerificationError
from ensemble_runtime.programs.transforms.base import InvalidItemError
from ensemble_runtime.programs.transforms.chain import Chain
from ensemble_runtime.programs.transforms.validation import check_row_lengths, conform_tensors
from ensemble_runtime.programs.transforms.worker_interface import RecordTransform
from ensemble_runtime.programs.verification.digests import hash_transforms
from ensemble_runtime.programs.verification.known_outputs import KnownOutputs
from ensemble_runtime.programs.verification.replay import Replay

logger = logging.getLogger(__name__)

_RUN_SECONDS = 30.0
"""No further request starts after this time."""
_PREPROCESSING = "the preprocessing"
_REMEDY = (
    "it may depend on a package's version, a file, the environment or the time; restore those, or remove "
    "`verification` to serve anyway"
)


class TransformCheck:
    """Replays requests in the order of their file, and compares each step alone."""

    def __init__(self, chain: Chain, clock: ClockUse, *, runs_own_methods: bool = False) -> None:
        """With `runs_own_methods`, each call of `predict` is also compared with the model's own method."""
        self._runs_own_methods = runs_own_methods
        self._own_outputs: dict[tuple[str, int], PairedValues] = {}
        """By member and position among the arrays of its output."""
        self._result_tolerance = _choose_result_tolerance(chain)
        self._chain = chain
        self._clock = clock
        options = chain.transforms[0].options
        is_saved = isinstance(options, FunctionsOptions)
        self._last_step = f"function '{options.last_function}'" if is_saved else "the postprocessing"
        self._rows = [PairedValues(spec.name) for spec in chain.row_signature.inputs]
        self._results: dict[str, PairedValues] = {}
        self._json_names = {spec.name for spec in chain.signature.outputs if spec.is_json}
        self._list_varying_keys: ListVaryingKeys = lambda _: ()
        if isinstance(options, FunctionsOptions):
            self._list_varying_keys = options.list_varying_keys
        self._failures: dict[tuple[str, bool], StepMismatch] = {}
        self._next_record = 0
        self.checked_records = 0

    def add(self, request: StoredRequest) -> None:
        """Run a request, if its rows are stored and the manifest still allows them."""
        records = range(self._next_record, self._next_record + request.items)
        self._next_record = records.stop
        if not request.batches or not self._is_within_limits(request):
            return
        self.checked_records += request.items
        replay = Replay(self._chain, request, runs_own_methods=self._runs_own_methods)
        replay.run()
        if replay.members is not None:
            self._add_calls(replay.members, records.start)
        if not replay.has_all_rows:
            self._add_failure(_PREPROCESSING, replay, records, reads_clock=bool(self._clock.inputs))
            return

        row_items = request.list_row_items() if replay.members is None else []
        for item, stored, row in zip(row_items, replay.stored_rows, replay.rows, strict=True):
            for paired in self._rows:
                paired.add(records[item], stored[paired.name], row[paired.name])
        if replay.error is not None:
            self._add_failure(self._last_step, replay, records, reads_clock=self._clock.results)
            return

        for name, values in request.results.items():
            empty = PairedValues(name, is_json=name in self._json_names, varying=self._list_varying_keys(name))
            paired = self._results.setdefault(name, empty)
            for record, expected, actual in zip(records, values, replay.results[name], strict=True):
                paired.add(record, expected, actual)

    def skip(self, request: StoredRequest) -> None:
        """Count the records of a request that does not run, so that later ones keep their positions."""
        self._next_record += request.items

    def _add_calls(self, members: KnownOutputs, record: int) -> None:
        has_rounding = members.has_original_calls or not members.known_calls  # that of a model reaches the result
        if has_rounding and self._result_tolerance is tolerances.POSTPROCESSING:
            self._result_tolerance = tolerances.FP32
        for sample in members.samples:
            for position, (own, stored) in enumerate(zip(sample.own, sample.known, strict=False)):
                paired = self._own_outputs.setdefault((sample.member, position), PairedValues(sample.member))
                paired.add(record, stored, own)

    def list_mismatches(self) -> list[StepMismatch]:
        """Return each step that has failed, and each tensor that differs."""
        mismatches = list(self._failures.values())
        takes_files = any(spec.media_types for spec in self._chain.signature.inputs)
        find = find_decoding_mismatches if takes_files else find_feature_mismatches
        for paired in self._rows:
            comparison = paired.compare(tolerances.FP32, find)
            if comparison.is_mismatch:
                reads_clock = paired.name in self._clock.inputs
                mismatches.append(StepMismatch.from_comparison(_PREPROCESSING, comparison, reads_clock=reads_clock))
        for paired in self._own_outputs.values():
            comparison = paired.compare(tolerances.FP32)
            if comparison.is_mismatch:
                mismatches.append(StepMismatch.from_comparison(f"model '{paired.name}'", comparison, reads_clock=False))
        for paired in self._results.values():
            comparison = paired.compare(self._result_tolerance)
            if comparison.is_mismatch:
                reads_clock = self._clock.results
                mismatches.append(StepMismatch.from_comparison(self._last_step, comparison, reads_clock=reads_clock))
        return mismatches

    def _add_failure(self, step: str, replay: Replay, records: range, *, reads_clock: bool) -> None:
        # Code that reads the clock may reject a stored record as too old.
        reads_clock = reads_clock and not replay.lacks_dependency
        first = StepMismatch(step=step, cause=str(replay.error), records=(), reads_clock=reads_clock)
        failure = self._failures.get((step, reads_clock), first)
        self._failures[step, reads_clock] = failure.model_copy(update={"records": (*failure.records, *records)})

    def _is_within_limits(self, request: StoredRequest) -> bool:
        """`maxLength` or `maxBytes` may have been lowered since the rows were stored."""
        specs = self._chain.row_signature.inputs
        try:
            for batch in request.batches:
                conform_tensors("samples", batch.inputs, specs, batch.rows)
                check_row_lengths(batch.inputs, specs)
        except InvalidItemError:
            return False
        return True


def _choose_result_tolerance(chain: Chain) -> tolerances.Tolerance:
    """A function with GPU code may have been saved on another kind of device. Its only member has its precision."""
    ensemble = chain.transforms[0].context.ensemble
    if ensemble is None:
        return tolerances.POSTPROCESSING
    has_module_cells = isinstance(ensemble, RuntimeConfig) and bool(ensemble.list_module_cells())
    measured = find_program_tolerance(ensemble, has_module_cells=has_module_cells)
    if measured is not None:
        return measured
    if not has_gpu_function(ensemble):
        return tolerances.POSTPROCESSING
    return allow_decisions(get_tolerance(ensemble.members[0].precision, DeviceKind.GPU))


def find_program_tolerance(ensemble: Transformable, *, has_module_cells: bool) -> tolerances.Tolerance | None:
    """Return the tolerance of the stored results, if the program's own modules compute them or have, on a GPU."""
    options = find_functions_options(ensemble)
    if options is not None and options.gpu_tolerance is not None:
        relative = options.gpu_tolerance
        if has_module_cells or options.gpu is not None:
            relative = max(relative, _find_precision_tolerance(ensemble))
        return tolerances.Tolerance(relative, is_measured=True)
    # The results are those of a CPU, and the program may choose 16 bits on a GPU. Each cell has its own reference.
    return tolerances.Tolerance(tolerances.HALF.relative, is_measured=True) if has_module_cells else None


def _find_precision_tolerance(ensemble: Transformable) -> float:
    """Return the difference that the modules' `precision` explains. `save` has measured only the program's own."""
    names = list_gpu_bound_members(ensemble)
    precisions = {member.precision for member in ensemble.members if member.name in names}
    precisions -= {Precision.FP32, Precision.FP32_STRICT}
    return max((get_tolerance(precision, DeviceKind.GPU).relative for precision in precisions), default=0.0)


def is_checked_on_requests(config: RuntimeConfig) -> bool:
    """Return whether a replica runs stored requests through its transforms."""
    return config.verification is not None and not has_side_effects(config)


def check_transforms(
    chain: Chain,
    config: RuntimeConfig,
    files: Mapping[str, FetchedModel],
    *,
    cpu_seconds: float | None = None,
    runs_own_methods: bool = False,
) -> bool:
    """Check the loaded transforms of a version against its samples file, and return whether any record was checked.

    With `cpu_seconds`, no further request starts once those after the first have taken that long. See `KnownOutputs`
    for `runs_own_methods`.

    Raises:
        VerificationError: A step differs, and does not read the clock.
    """
    if not is_checked_on_requests(config):
        return False
    if SAMPLES_KEY not in files:
        logger.warning("the transforms are unverified: only a pod that runs a model fetches the samples file")
        return False
    samples = read_samples(verified_path(files[SAMPLES_KEY]), REPLICA_REQUESTS)
    if not samples.requests or samples.provenance.transforms is None:
        logger.info("the transforms are unverified: the samples file has no requests with their rows")
        return False
    digests = {key: file.sha256 for key, file in files.items()}
    if samples.provenance.transforms != hash_transforms(config, digests):
        logger.warning("the transforms are unverified: their files or settings have changed since the samples")
        return False

    clock = samples.provenance.clock
    changing_files = _name_changing_files(chain, config)
    if changing_files is not None:  # they change with the time, as the clock does
        clock = ClockUse(tuple(spec.name for spec in chain.row_signature.inputs), clock.members, results=True)
    check = TransformCheck(chain, clock, runs_own_methods=runs_own_methods)
    seconds = min(_RUN_SECONDS, config.serving.startup_timeout_ms / 1000 / 4)
    deadline = time.monotonic() + seconds
    cpu_deadline = math.inf
    for position, request in enumerate(samples.requests):
        if samples.provenance.may_be_synthetic(position):
            check.skip(request)
            continue
        check.add(request)
        if cpu_seconds is not None:
            cpu_deadline = min(cpu_deadline, time.process_time() + cpu_seconds)
        if time.monotonic() > deadline or time.process_time() > cpu_deadline:
            break
    _report(check, changing_files or "the clock")
    return check.checked_records > 0


def _name_changing_files(chain: Chain, config: RuntimeConfig) -> str | None:
    """Return the files that another job, or the program itself, may have changed since `save`."""
    transform = chain.transforms[0]
    written = transform.find_written_file() if isinstance(transform, RecordTransform) else None
    if written is not None:
        return f"files that it has written, such as {written}"
    options = find_functions_options(config)
    return "`externalPaths`" if options is not None and options.external_paths else None


def _report(check: TransformCheck, changing_source: str) -> None:
    mismatches = check.list_mismatches()
    for mismatch in mismatches:
        if not mismatch.reads_clock:
            raise VerificationError(f"{mismatch}; {_REMEDY}")
        logger.warning("%s reads %s, and is unverified: %s", mismatch.step, changing_source, mismatch.cause)
    if not check.checked_records:
        logger.warning("the transforms are unverified: the samples file has no rows that fit the manifest")
    elif not mismatches:
        logger.info("the transforms match the samples of `verification` in %d records", check.checked_records)
