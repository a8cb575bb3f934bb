"""Measures what an ensemble's transforms cost for one item: CPU time, rows and memory.

Synthetic outputs stand in for the members. The time is CPU time, so it holds on a busy machine and counts all threads.
"""

from __future__ import annotations

import logging
import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.checks.requests import RecordCosts, RowBatch, StoredRequest, count_bytes
from ensemble_runtime.checks.samples import MAX_FILE_BYTES, read_samples
from ensemble_runtime.commands.messages.profiles import ItemFacts, TransformRecord
from ensemble_runtime.config import Precision
from ensemble_runtime.config.transforms.base import is_member_output
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.config.transforms.profiling import TRANSFORM_DEVICE_TYPE, TransformProfileRequest
from ensemble_runtime.config.transforms.spec import (
    derive_request_signature,
    find_functions_options,
    get_memory_budget,
    list_transform_files,
)
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.errors import DataError, EnsembleError
from ensemble_runtime.migrations.saved_folders import find_saved_samples
from ensemble_runtime.models.devices.resources import read_process_memory, reset_peak_memory, trim_heap
from ensemble_runtime.models.devices.threads import limit_program_threads
from ensemble_runtime.programs.transforms.base import InvalidItemError, Tensors, TransformError, take_row
from ensemble_runtime.programs.transforms.chain import Chain, count_rows, unpad_texts
from ensemble_runtime.programs.transforms.examples import make_example_item, make_row_outputs
from ensemble_runtime.programs.transforms.registry import load_chain
from ensemble_runtime.programs.transforms.worker_interface import RecordTransform, RunContext, find_predict_function
from ensemble_runtime.programs.verification.known_outputs import KnownOutputs
from ensemble_runtime.programs.verification.replay import Replay
from ensemble_runtime.util.processes.fork_safety import ForkWatch

logger = logging.getLogger(__name__)

_BATCH_SIZES = (1, 16, 128)
"""The batch sizes of transforms that are all batched."""
_MIN_SECONDS = 1.0
"""The timed CPU seconds of a profile, over all batch sizes. Shorter timings follow the noise of a shared machine."""
_MAX_SECONDS = 3.0
"""No further item is started after this CPU time, and no further pass over the items after this wall time."""
_MAX_PASS_SECONDS = 30.0
"""The wall time after which a pass is cut short."""
_MAX_REQUESTS = 128
_SHORTEST_SECONDS = 1e-7
"""A profile's time must be positive."""


def profile_transforms(request: TransformProfileRequest, cache: Path, pins: Mapping[str, str]) -> list[TransformRecord]:
    """Return one record for each batch size, as `profiler.profile` does, with the facts about an item in `transform`.

    If no valid item can be made up, the only record has the memory of the loaded transforms, and no `rowsPerItem`.

    Args:
        pins: Digests by URI, of files that were fetched with credentials which this process lacks.

    Raises:
        EnsembleError: A transform cannot be loaded, or fails on an item of `request.data`.
    """
    sources = list_transform_files(request.transforms)
    files = {
        key: fetch(source.model_copy(update={"sha256": source.sha256 or pins.get(source.uri)}), cache)
        for key, source in sources.items()
    }
    given = None if request.data is None else _read_items(request.data)
    stored, costs = _read_stored_requests(request, cache)
    limit_program_threads()  # the CPU time would include threads that only spin
    before = read_process_memory()["VmRSS"]
    watch = ForkWatch()
    chain = load_chain(request, files, example_shape=request.item_shape)
    loaded = read_process_memory()["VmHWM"]
    is_forked = isinstance(chain.transforms[0], RecordTransform) and watch.find_obstacle() is None
    is_forked &= len(chain.transforms) == 1
    # Loading may have had a higher peak than a record has, but each forked worker adds that of its record.
    released = _reset_peak(loaded) if is_forked else 0

    if not _may_run_here(request):
        measurement = _describe_saved_costs(stored, costs)
    else:
        measurement = _measure_chain(chain, len(request.members), given, next(iter(stored), None))
        if isinstance(chain.transforms[0], RecordTransform):
            _run_largest_request(chain, stored)

    # A pod requests a memory budget as a whole, so the memory of the items would count twice.
    has_budget = get_memory_budget(request.transforms) is not None
    peak = loaded if has_budget else read_process_memory()["VmHWM"] + released
    peak += _sum_reserved_bytes(chain.transforms) + (0 if costs is None else costs.memory_bytes)
    unpinned = {key: files[key].sha256 for key, source in sources.items() if source.sha256 is None}
    facts = ItemFacts(item=measurement.item, itemBytes=measurement.item_bytes, files=unpinned)
    if is_forked:
        facts["sharedBytes"] = max(1, loaded - before)
    if measurement.rows is not None:
        facts["rowsPerItem"] = measurement.rows
    return [
        TransformRecord(
            digest=request.digest,
            deviceType=TRANSFORM_DEVICE_TYPE,
            precision=Precision.FP32.value,
            memoryBytes=max(0, peak - before),
            transform=facts,
            batchSize=size,
            seconds=max(seconds, _SHORTEST_SECONDS),
        )
        for size, seconds in measurement.seconds.items()
    ]


def _reset_peak(peak_bytes: int) -> int:
    """Start a new measurement of the peak memory, and return how far below the last peak it starts."""
    trim_heap()
    reset_peak_memory()
    return max(0, peak_bytes - read_process_memory()["VmHWM"])


def _run_largest_request(chain: Chain, stored: Sequence[StoredRequest]) -> None:
    """The time is that of the first record, but a worker needs the memory of the largest."""
    complete = [request for request in stored if request.batches]
    largest = max(complete, key=lambda request: request.size, default=None)
    if largest is not None and largest is not stored[0]:
        Replay(chain, largest).run()


def _sum_reserved_bytes(transforms: Sequence[object]) -> int:
    return sum(transform.reserved_bytes for transform in transforms if isinstance(transform, RecordTransform))


@dataclass(frozen=True)
class _Measurement:
    item: str
    """What was measured, or why nothing was."""
    seconds: Mapping[int, float]
    """CPU seconds by batch size."""
    rows: float | None = None
    item_bytes: int = 0


def _read_stored_requests(
    request: TransformProfileRequest, cache: Path
) -> tuple[Sequence[StoredRequest], RecordCosts | None]:
    """Return the user's requests in the samples file, if they have the inputs of the signature, and their costs."""
    source = find_saved_samples(request.transforms, request.verification)
    if source is None:
        return (), None
    try:
        file = fetch(source.source, cache, max_bytes=MAX_FILE_BYTES)
        samples = read_samples(file.path, max_requests=_MAX_REQUESTS)
    except EnsembleError as error:  # `verify --write` must be able to replace a damaged file
        logger.warning("the transforms are profiled without the stored samples: %s", error)
        return (), None
    requests = samples.list_real_requests()
    specs = derive_request_signature(request).inputs
    if not requests or not requests[0].inputs.keys() >= {spec.name for spec in specs}:  # a file also has a name
        return (), None
    return requests, samples.provenance.costs


def _may_run_here(request: TransformProfileRequest) -> bool:
    """Only a client's record may have side effects, and this process has no GPU."""
    options = find_functions_options(request)
    return options is None or not (options.side_effects or options.was_saved_on_gpu)


def _describe_saved_costs(stored: Sequence[StoredRequest], costs: RecordCosts | None) -> _Measurement:
    """Return what `save` has measured."""
    if costs is None:
        return _Measurement("its functions have side effects", {1: 0.0})
    return _Measurement("the records of `save`", {1: costs.seconds}, costs.rows, count_bytes(stored[0].inputs))


def _take_first_item(chain: Chain, stored: StoredRequest) -> Tensors:
    return unpad_texts(take_row(stored.inputs, 0), chain.signature.inputs)


def _measure_chain(
    chain: Chain, members: int, given: Sequence[Tensors] | None, stored: StoredRequest | None
) -> _Measurement:
    predict_function = find_predict_function(chain)
    if predict_function is not None and stored is not None and stored.batches:
        return _measure_calls(chain, predict_function, stored, members)
    if given is None:
        return _measure_example(chain, members, stored)
    items = [unpad_texts(item, chain.signature.inputs) for item in given]
    return _measure_data(chain, items, members)


def _measure_calls(chain: Chain, transform: RecordTransform, stored: StoredRequest, members: int) -> _Measurement:
    """Measure a saved `predict` on its stored outputs. Synthetic ones might never end its loops."""
    item = _take_first_item(chain, stored)
    counter = _SyntheticPredictor(chain, members)

    def run() -> None:
        known = KnownOutputs([(batch.inputs, batch.outputs) for batch in stored.batches])
        transform.run_records([item], RunContext(frozenset(), known))
        for call in known.known_calls:
            share = 1 if call.members is None else len(call.members) / members
            counter.rows += share * count_rows(call.rows)

    try:
        seconds, count = _time_calls([run], counter, _MIN_SECONDS)
    except (InvalidItemError, TransformError) as error:  # the stored check will report it
        logger.warning("the transforms are not profiled, because they fail on a stored record: %s", error)
        return _Measurement("it fails on a stored record", {1: 0.0})
    item_bytes = sum(values.nbytes for values in item.values())
    return _Measurement("a stored record", {1: seconds}, max(counter.rows / count, 1 / members), item_bytes)


def _measure_example(chain: Chain, members: int, stored: StoredRequest | None) -> _Measurement:
    is_saved = isinstance(chain.transforms[0].options, FunctionsOptions)
    if is_saved and stored is None:
        return _Measurement("saved functions get no synthetic record, and `verification` has none", {1: 0.0})
    try:
        item = make_example_item(chain) if stored is None else _take_first_item(chain, stored)
        if item is not None:
            trim_heap()
            reset_peak_memory()  # the memory that generating the item took does not count
            origin = "a synthetic item" if stored is None else "a stored record"
            return _measure(chain, [item], members, f"{origin} ({_describe_item(chain, item)})", stored)
        reason = "its input is a file"
    except (InvalidItemError, TransformError) as error:  # real items and outputs may work all the same
        logger.warning("the transforms are not profiled, because they fail on synthetic values: %s", error)
        reason = "it fails on synthetic values"
    return _Measurement(reason, {1: 0.0})


def _measure_data(chain: Chain, items: Sequence[Tensors], members: int) -> _Measurement:
    description = f"{len(items)} item{'s' if len(items) > 1 else ''} of --data"
    try:
        return _measure(chain, items, members, description)
    except InvalidItemError as error:
        raise DataError(f"data: the transforms reject an item: {error}") from error


def _measure(
    chain: Chain, items: Sequence[Tensors], members: int, description: str, stored: StoredRequest | None = None
) -> _Measurement:
    item_bytes = sum(values.nbytes for item in items for values in item.values()) // len(items)
    predictor = _SyntheticPredictor(chain, members)
    if stored is not None and stored.batches:
        predictor.use_stored_row(stored.batches[0])
    has_one_shape = len({tuple(values.shape for values in item.values()) for item in items}) == 1
    if chain.is_batched and has_one_shape:
        seconds = {size: _time_batches(chain, items, size, predictor) for size in _BATCH_SIZES}
        return _Measurement(description, seconds, 1.0, item_bytes)
    calls = [partial(chain.run, item, predictor) for item in items]
    mean_seconds, count = _time_calls(calls, predictor, _MIN_SECONDS)
    return _Measurement(description, {1: mean_seconds}, max(predictor.rows / count, 1 / members), item_bytes)


class _SyntheticPredictor:
    """Stands in for the members, and counts the rows. It reuses its outputs, so that they take no time."""

    def __init__(self, chain: Chain, members: int) -> None:
        self.rows = 0.0
        self._chain = chain
        self._members = members
        self._outputs: dict[object, Tensors] = {}

    def use_stored_row(self, batch: RowBatch) -> None:
        """Return the real outputs of a batch's first row for all rows of its shapes."""
        outputs = take_row(batch.outputs, 0)
        if not self._chain.reads_members:
            outputs = {name: values for name, values in outputs.items() if not is_member_output(name)}
        shapes = tuple(batch.inputs[spec.name].shape[1:] for spec in self._chain.row_signature.inputs)
        self._outputs[shapes] = outputs

    def __call__(self, inputs: Tensors, member: str | None = None) -> Tensors:
        rows = count_rows(inputs)
        self.rows += rows if member is None else rows / self._members
        shapes = tuple(values.shape[1:] for values in inputs.values())
        if shapes not in self._outputs:
            self._outputs[shapes] = make_row_outputs(self._chain, take_row(inputs, 0), np.random.default_rng(0))
        return {name: np.broadcast_to(row, (rows, *row.shape)) for name, row in self._outputs[shapes].items()}


def _time_batches(chain: Chain, items: Sequence[Tensors], size: int, predictor: _SyntheticPredictor) -> float:
    def process(batch: Tensors) -> None:
        steps = chain.list_step_inputs(batch)
        chain.postprocess(predictor(steps[-1]), steps)

    endless = cycle(items)
    calls = []
    for _ in range(math.ceil(len(items) / size)):
        chosen = list(islice(endless, size))
        calls.append(partial(process, {name: np.stack([item[name] for item in chosen]) for name in chosen[0]}))
    return _time_calls(calls, predictor, _MIN_SECONDS / len(_BATCH_SIZES))[0]


def _time_calls(
    calls: Sequence[Callable[[], object]], predictor: _SyntheticPredictor, min_seconds: float
) -> tuple[float, int]:
    """Return the mean CPU seconds of the calls, and the number of calls whose rows the predictor has counted."""
    started = time.process_time()
    calls[0]()  # lazy imports and caches
    warm_up_seconds = time.process_time() - started
    if warm_up_seconds > _MAX_SECONDS:
        return warm_up_seconds, 1

    predictor.rows = 0.0
    started = time.process_time()
    wall_started = time.monotonic()
    count = 0
    while True:
        calls[count % len(calls)]()
        count += 1
        seconds = time.process_time() - started
        is_whole_pass = count % len(calls) == 0  # items differ in cost, so each counts equally often
        # Code that waits for a child process or a service would need minutes to collect the CPU time.
        wall_seconds = time.monotonic() - wall_started
        has_enough = seconds > min_seconds or wall_seconds > _MAX_SECONDS
        is_out_of_time = seconds > _MAX_SECONDS or wall_seconds > _MAX_PASS_SECONDS
        if is_out_of_time or (is_whole_pass and has_enough):
            return seconds / count, count


def _read_items(path: Path) -> list[Tensors]:
    items: dict[str, dict[str, Any]] = defaultdict(dict)
    with np.load(path, allow_pickle=False) as file:
        for key in file.files:
            index, _, name = key.partition("/")
            items[index][name] = file[key]
    return list(items.values())


def _describe_item(chain: Chain, item: Tensors) -> str:
    """Describe the size of the largest input."""
    spec = max(chain.signature.inputs, key=lambda spec: item[spec.name].nbytes)
    values = item[spec.name]
    if spec.media_types and values.ndim == 1:
        shape = chain.transforms[0].context.example_shape or chain.transforms[0].default_example_shape
        extent = f"{' x '.join(map(str, shape))}, " if shape else ""
        return f"{extent}a file of {math.ceil(values.nbytes / 1024):,} KiB"
    return f"'{spec.name}' of shape {list(values.shape)}"
