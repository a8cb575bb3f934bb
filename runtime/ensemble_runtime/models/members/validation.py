"""Probes a loaded model for row independence, maximum input length and a lost GPU context.

A batch mixes rows of different clients, so a row's output must not depend on the other rows. It does for models
exported in training mode (batch norm uses batch statistics), for `quantize_dynamic` (one scale per batch), and for
any normalization over the batch axis. Such members run one row at a time.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Sequence

import numpy as np

from ensemble_runtime.checks.outputs import measure_scales, relative_difference
from ensemble_runtime.checks.tolerances import get_rounding_tolerance
from ensemble_runtime.config import Device, DeviceKind, Member, TensorSpec
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.data.storage.artifacts import ArtifactCache
from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import (
    find_working_length,
    is_out_of_memory,
    make_batch,
    make_plausible,
    try_predict,
    warm_up,
)
from ensemble_runtime.models.backends.wrappers import FixedBatchModel
from ensemble_runtime.models.devices.binding import thread_count
from ensemble_runtime.models.devices.cuda import find_cuda_error
from ensemble_runtime.models.engines.autotune import read_cpu_time
from ensemble_runtime.models.engines.tuning_cache import MemoryStore, TuningCache

logger = logging.getLogger(__name__)

_PROBE_LENGTH = 16
_SLOW_PROBE_SECONDS = 0.1
_SLOW_ROW_SECONDS = 0.08
_SLOW_PAIR_RATIO = 1.5
"""If two rows take less than this multiple of one, most of the time is a fixed cost, which only batches spread."""
_MAX_CALL_SECONDS = 2.0
"""A row that takes this long is slow in itself, so no second one is timed."""
_UNBATCHED_ROW_SECONDS = 5.0
"""A CPU gains nothing from batching rows that take this long, so they run one at a time and need no probe."""
_EXTREME_SCALE = 1000.0
_TRACED_BATCH_SIZES = (2, 4, 8, 16, 32, 64, 128, 256, 3, 5, 6, 10, 12, 20, 24, 50, 100)
"""Batch sizes to try if a model rejects a single row, since it may have been traced with one of them."""

_BATCH_SIZE_KEY = "batches of"
"""Tuning cache key of the required batch size; 0 means any."""

_Batch = list[Array]


class _UnbatchedModel(FixedBatchModel):
    """A model whose rows run one at a time because they are slow, and not because it has failed the probe."""

    def __init__(self, model: Model) -> None:
        super().__init__(model, 1)


def ensure_row_independence(
    member: Member,
    model: Model,
    inputs: Sequence[TensorSpec],
    device: Device,
    cache: TuningCache | None = None,
    artifacts: ArtifactCache | None = None,
) -> Model:
    """Return the model, wrapped if necessary so that a row's output does not depend on the rest of the batch.

    Args:
        member: The member; `rowsInteract` skips the check.
        cache: Results of earlier loads.
        artifacts: Records across starts that a slow model has passed or needs no probe. A failure is probed again.
    """
    if member.rows_interact:
        return model
    cache = TuningCache() if cache is None else cache
    known = cache[_BATCH_SIZE_KEY]
    if isinstance(known, int):
        return FixedBatchModel(model, known) if known else model
    artifacts = artifacts if artifacts and not member.dropout else ArtifactCache()
    name, started = repr(("independent rows", member.prepare, cache.list_active())), time.monotonic()
    if artifacts.read(name) is not None:
        cache[_BATCH_SIZE_KEY] = 0
        return model
    unbatched_name = f"{name}, too slow to batch"
    if artifacts.read(unbatched_name) is not None:
        cache[_BATCH_SIZE_KEY] = 1
        return _UnbatchedModel(model)
    if cache.is_postponed() and _has_slow_rows(model, inputs, device):
        # Single rows cannot interact, and batches would gain little. The model is probed when it is autotuned.
        return FixedBatchModel(model, 1)
    found = _probe_row_independence(member, model, inputs, device)
    if found is model and time.monotonic() - started >= _SLOW_PROBE_SECONDS:
        artifacts.write(name, b"")
    if isinstance(found, _UnbatchedModel):
        artifacts.write(unbatched_name, b"")
    cache[_BATCH_SIZE_KEY] = _get_required_batch_size(model, found)
    return found


def _get_required_batch_size(model: Model, probed: Model) -> int:
    """Return the batch size for which the probe has wrapped a model, or 0 if it has not."""
    if probed is not model and isinstance(probed, FixedBatchModel):
        return probed.size
    return 0


def forget_row_independence(cache: TuningCache) -> None:
    """Make the next load probe the model again."""
    cache[_BATCH_SIZE_KEY] = ""


def copy_row_independence(cache: TuningCache) -> TuningCache:
    """Return a new cache that holds only the result of `ensure_row_independence`, if there is one."""
    copy = TuningCache(MemoryStore())
    known = cache[_BATCH_SIZE_KEY]
    if known is not None:
        copy[_BATCH_SIZE_KEY] = known
    return copy


def _read_compute_time(device: Device) -> float:
    """Return the CPU seconds per core of the device.

    The wall clock would count the members that load on the same core. This thread's clock would miss an engine that
    computes in threads of its own, as OpenVINO does.
    """
    return read_cpu_time() / thread_count(device)


def _time_rows(model: Model, inputs: Sequence[TensorSpec], device: Device, rows: int) -> float | None:
    """Return the seconds of one batch, or None if the model does not return a result for each of its rows."""
    random = np.random.default_rng(1)
    batch = make_batch(inputs, rows, _PROBE_LENGTH, random)
    started = _read_compute_time(device)
    outputs = try_predict(model, batch)
    seconds = _read_compute_time(device) - started
    if outputs is None or any(values.shape[:1] != (rows,) for values in outputs):
        return None
    return seconds


def _has_slow_rows(model: Model, inputs: Sequence[TensorSpec], device: Device) -> bool:
    """Return whether the probe would delay the start, and the time of a call comes from its rows."""
    single_seconds = _time_rows(model, inputs, device, 1)
    if single_seconds is None or single_seconds < _SLOW_ROW_SECONDS:
        return False
    if single_seconds >= _MAX_CALL_SECONDS:
        return True
    pair_seconds = _time_rows(model, inputs, device, 2)
    return pair_seconds is not None and pair_seconds >= _SLOW_PAIR_RATIO * single_seconds


def _is_too_slow_to_batch(model: Model, inputs: Sequence[TensorSpec], device: Device, first_seconds: float) -> bool:
    """A slow first call is repeated, because it may only have compiled the model."""
    was_slow = device.kind is DeviceKind.CPU and first_seconds >= _UNBATCHED_ROW_SECONDS
    return was_slow and (_time_rows(model, inputs, device, 1) or 0.0) >= _UNBATCHED_ROW_SECONDS


def _probe_row_independence(member: Member, model: Model, inputs: Sequence[TensorSpec], device: Device) -> Model:
    random, length = np.random.default_rng(1), find_working_length(model, inputs, _PROBE_LENGTH)
    row, other = (make_batch(inputs, 1, length, random) for _ in range(2))
    started = _read_compute_time(device)
    alone = try_predict(model, row)
    if alone is None:
        return _with_traced_batch_size(member, model, row)
    if _is_too_slow_to_batch(model, inputs, device, _read_compute_time(device) - started):
        return _UnbatchedModel(model)
    if len(alone[0]) != 1:
        return model  # the first axis is not the batch axis; warm-up reports this
    pair = try_predict(model, _concatenate(other, row))
    if pair is None or any(len(result) != 2 for result in pair):
        logger.warning(
            "member '%s' accepts single rows only; for larger batches export it with a dynamic batch axis",
            member.name,
        )
        return FixedBatchModel(model, 1)
    tolerance = get_rounding_tolerance(member.precision, device.kind)
    scales = measure_scales([pair], tolerance)
    again = relative_difference(alone, try_predict(model, row) or alone, tolerance, scales)
    if member.dropout:
        if not again:
            logger.warning("member '%s' has `dropout: true`, but its output for one row does not vary", member.name)
        return model
    if again > tolerance:
        logger.warning(
            "member '%s': its output for one row varies by %.0f%% between calls, because the graph contains dropout "
            "or other randomness. Rows run one at a time, which is slow; export the model after `.eval()`, or set "
            "the member's `dropout: true` if this is intended",
            member.name,
            100 * min(again, 1),
        )
        return FixedBatchModel(model, 1)
    found = max(
        (relative_difference(alone, [a[index : index + 1] for a in result], tolerance, scales), kind)
        for kind, index, result in _predict_with_neighbors(member, model, inputs, row, pair, device)
    )
    if found[0] <= tolerance:
        return model
    second = try_predict(model, other)
    is_constant = second is not None and relative_difference(alone, second, tolerance, scales) <= tolerance
    _warn_of_interaction(member, *found, is_constant=is_constant)
    return FixedBatchModel(model, 1)


def _warn_of_interaction(member: Member, difference: float, neighbors: str, *, is_constant: bool) -> None:
    remedy = "remove the step that computes across rows, such as a batch's maximum, statistics or quantization scale"
    if is_constant:
        remedy = "every single row gets the same output, as with batch norm in training mode; export it after `.eval()`"
    logger.warning(
        "member '%s': a row's output depends on the other rows of the batch, by %.1f%% next to %s rows, so rows run "
        "one at a time, which is slow; %s, or set the member's `rowsInteract: true` to batch it anyway",
        member.name,
        100 * min(difference, 1),
        neighbors,
        remedy,
    )


def _predict_with_neighbors(
    member: Member, model: Model, inputs: Sequence[TensorSpec], row: _Batch, pair: _Batch, device: Device
) -> Iterator[tuple[str, int, _Batch]]:
    """Yield the kind of neighbor, the row's index and the outputs for batches that contain the row."""
    yield "ordinary", 1, pair
    neighbors = {"empty": [np.zeros_like(values) for values in row]}
    # A model may use any value as an index, and an unchecked out-of-range index on a GPU kills the process.
    if device.kind is not DeviceKind.GPU or format_info(member.model.format).checks_gpu_indices:
        neighbors["extreme"] = _extreme_row(row, device)
    for kind, others in neighbors.items():
        neighbor = [make_plausible(spec.name, values) for spec, values in zip(inputs, others, strict=True)]
        result = try_predict(model, _concatenate(row, neighbor))
        if result is not None and all(len(values) == 2 for values in result):
            yield kind, 0, result


def _extreme_row(row: _Batch, device: Device) -> _Batch:
    """Return a row of extreme values. Integers stay small on a GPU, where a bad index kills the process."""
    random = np.random.default_rng(2)
    found = []
    for values in row:
        if values.dtype.kind == "f":
            found.append((values * _EXTREME_SCALE).astype(values.dtype))
        elif values.dtype == np.uint8:
            found.append(np.full_like(values, 255))
        elif values.dtype.kind in "iu" and device.kind is not DeviceKind.GPU:
            found.append(random.integers(2, 100, values.shape).astype(values.dtype))
        else:
            found.append(values)
    return found


def _concatenate(*parts: _Batch) -> _Batch:
    return [np.concatenate(values) for values in zip(*parts, strict=True)]


def _with_traced_batch_size(member: Member, model: Model, row: _Batch) -> Model:
    """Wrap the model for the batch size that it was traced with, if one is found."""
    for size in _TRACED_BATCH_SIZES:
        result = try_predict(model, [np.repeat(values, size, axis=0) for values in row])
        if result is not None and all(len(values) == size for values in result):
            logger.warning(
                "member '%s' accepts batches of %d rows only, so smaller ones are padded; export it with a dynamic "
                "batch axis",
                member.name,
                size,
            )
            return FixedBatchModel(model, size)
    return model


def find_max_length(model: Model, inputs: Sequence[TensorSpec]) -> int | None:
    """Find the maximum variable length that a model accepts, e.g. 512 for BERT; None if all shapes are fixed.

    If no length works, return the declared maximum and let warm-up report the error.
    """
    declared = _declared_max_length(inputs)
    if declared is None or _accepts_length(model, inputs, declared):
        return declared
    works, fails = 0, declared
    while fails - works > 1:
        middle = 1 << (fails - 1).bit_length() - 1 if not works else (works + fails) // 2
        if _accepts_length(model, inputs, middle):
            works = middle
        else:
            fails = middle
    return works or declared


def check_length(member: str, model: Model, inputs: Sequence[TensorSpec]) -> None:
    """Check that a member accepts rows as long as the manifest allows.

    Raises:
        ModelInvalidError: It does not; the message gives the `maxLength` to set.
    """
    longest = find_max_length(model, inputs)
    if longest != _declared_max_length(inputs):
        raise ModelInvalidError(f"member '{member}': {_length_hint(inputs, longest)}")


def limit_length(member: str, model: Model, inputs: Sequence[TensorSpec]) -> Model:
    """Wrap a model so that rows beyond its maximum length fail with an error that states the limit."""
    try:
        longest = find_max_length(model, inputs)
    except Exception as error:
        if is_out_of_memory(error):  # shorter rows may still fit
            return model
        raise
    if longest is None or longest == _declared_max_length(inputs):
        return model
    logger.warning("member '%s': %s", member, _length_hint(inputs, longest))
    return LengthLimitedModel(model, inputs, longest)


def limit_specs(inputs: Sequence[TensorSpec], longest: int | None) -> tuple[TensorSpec, ...]:
    """Lower `maxLength`, to which a tokenizer truncates, and beyond which no probe goes."""
    if longest is None:
        return tuple(inputs)
    return tuple(spec.model_copy(update={"max_length": min(spec.max_length, longest)}) for spec in inputs)


class LengthLimitedModel:
    """Rejects rows that are longer than the model accepts."""

    def __init__(self, model: Model, inputs: Sequence[TensorSpec], longest: int) -> None:
        self.model, self._inputs, self.longest = model, inputs, longest

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        for spec, values in zip(self._inputs, inputs, strict=True):
            length = max((n for n, dim in zip(values.shape[1:], spec.shape, strict=True) if dim == -1), default=0)
            if length > self.longest:
                raise ValueError(f"'{spec.name}' has {length} elements per row, expected at most {self.longest}")
        return self.model.predict(inputs)


def _declared_max_length(inputs: Sequence[TensorSpec]) -> int | None:
    return max((spec.max_length for spec in inputs if not spec.fixed), default=None)


def _length_hint(inputs: Sequence[TensorSpec], longest: int | None) -> str:
    limit = longest or 0
    index = next(i for i, spec in enumerate(inputs) if not spec.fixed and spec.max_length > limit)
    remedy = f"set inputs[{index}].maxLength: {longest}"
    return f"takes at most {longest} elements of '{inputs[index].name}' per row; {remedy}"


def _accepts_length(model: Model, inputs: Sequence[TensorSpec], length: int) -> bool:
    random = np.random.default_rng(0)
    return try_predict(model, make_batch(inputs, 1, length, random)) is not None


def check_device(
    member: str, model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], error: Exception
) -> None:
    """After a failed batch, check that this process can still use its GPU.

    Some CUDA errors (a device-side assertion, an illegal address, an ECC error) destroy the context, while others, such
    as out of memory, do not. This varies between libraries and versions, so the check repeats the warm-up.

    Args:
        model: A model that has passed warm-up.
        error: The batch's exception.

    Raises:
        DeviceUnavailableError: The CUDA context is lost, and the process must exit.
    """
    if is_out_of_memory(error) or (cause := find_cuda_error(error)) is None:
        return
    try:
        warm_up(member, model, inputs, outputs, 1)
    except OutOfMemoryError:
        return
    except Exception as after:
        raise DeviceUnavailableError(f"member '{member}' has lost its GPU: {cause}") from after
