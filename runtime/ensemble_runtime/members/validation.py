"""Detects models whose answer to a row depends on the rest of the batch, which holds other clients' rows.

It does in models that were exported in training mode (batch norm takes the batch's own statistics), in those that
`quantize_dynamic` made (one scale for the whole batch), and wherever something is normalised over the batch axis. Such
a member computes each row alone.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence

import numpy as np

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import (
    find_working_length,
    is_out_of_memory,
    make_plausible,
    max_magnitude,
    random_rows,
    relative_difference,
    warm_up,
)
from ensemble_runtime.backends.wrappers import FixedBatchModel
from ensemble_runtime.config import Device, DeviceKind, Member, ModelFormat, TensorSpec
from ensemble_runtime.devices.cuda import find_cuda_error
from ensemble_runtime.engines.autotune import TuningCache
from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError, OutOfMemoryError

logger = logging.getLogger(__name__)

_PROBE_LENGTH = 16
_EXTREME_SCALE = 1000.0
_TRACED_BATCH_SIZES = (2, 4, 8, 16, 32, 64, 128, 256, 3, 5, 6, 10, 12, 20, 24, 50, 100)
"""Batches that a model may have been traced with that takes no single row."""

_BATCH_SIZE_KEY = "batches of"
"""Among findings; 0: of any size."""

_Batch = list[Array]


def ensure_row_independence(
    member: Member, model: Model, inputs: Sequence[TensorSpec], device: Device, findings: TuningCache | None = None
) -> Model:
    """The model, such that the answer to a row does not depend on the batch.

    Args:
        member: Who it is, and whether its rows may interact.
        model: As loaded.
        inputs: The manifest's inputs.
        device: Where it computes.
        findings: What loading it has shown before.
    """
    if member.rows_interact:
        return model
    findings = findings or TuningCache()
    known = findings[_BATCH_SIZE_KEY]
    if isinstance(known, int):
        return FixedBatchModel(model, known) if known else model
    found = _probe_row_independence(member, model, inputs, device)
    findings[_BATCH_SIZE_KEY] = found.size if found is not model and isinstance(found, FixedBatchModel) else 0
    return found


def _probe_row_independence(member: Member, model: Model, inputs: Sequence[TensorSpec], device: Device) -> Model:
    random, length = np.random.default_rng(1), find_working_length(model, inputs, _PROBE_LENGTH)
    row, other = ([random_rows(spec, 1, length, random) for spec in inputs] for _ in range(2))
    alone = _try_predict(model, row)
    if alone is None:
        return _with_traced_batch_size(member, model, row)
    if len(alone[0]) != 1:
        return model  # the first axis is no batch: told at warm-up
    pair = _try_predict(model, _concatenate(other, row))
    if pair is None or any(len(answer) != 2 for answer in pair):
        logger.warning(
            "member '%s' computes single rows only; for larger batches export it with a variable first axis",
            member.name,
        )
        return FixedBatchModel(model, 1)
    scales = [max_magnitude(answer) for answer in pair]
    tolerance = _tolerance(member, device)
    if (again := relative_difference(alone, _try_predict(model, row) or alone, scales)) > tolerance:
        logger.warning(
            "member '%s' answers one row differently each time, by %.0f %%: dropout, or other randomness, is in the "
            "graph; export it after `.eval()`. Each row is computed alone, which is slow, since nothing can tell "
            "whether the rows beside it matter; the member's `rowsInteract: true` has it in batches all the same",
            member.name,
            100 * min(again, 1),
        )
        return FixedBatchModel(model, 1)
    found = max(
        (relative_difference(alone, [a[place : place + 1] for a in answer], scales), who)
        for who, place, answer in _predict_with_neighbors(member, model, inputs, row, pair, device)
    )
    if found[0] <= tolerance:
        return model
    second = _try_predict(model, other)
    dead = second is not None and relative_difference(alone, second, scales) <= tolerance
    logger.warning(
        "member '%s': its answer to a row depends on the rows beside it, by %.1f %% among %s neighbours, so each row "
        "is computed alone, which is slow%s. Export it after `.eval()`, quantise it statically, or set the member's "
        "`rowsInteract: true` to have it in batches all the same",
        member.name,
        100 * min(found[0], 1),
        found[1],
        "; alone every row gets the same answer, as batch norm left in training mode gives" if dead else "",
    )
    return FixedBatchModel(model, 1)


def _predict_with_neighbors(
    member: Member, model: Model, inputs: Sequence[TensorSpec], row: _Batch, pair: _Batch, device: Device
) -> Iterator[tuple[str, int, _Batch]]:
    """Answers to batches that hold the row: who is beside it, its place, and the answer."""
    yield "ordinary", 1, pair
    neighbours = {"empty": [np.zeros_like(values) for values in row]}
    # Any number may be an index to a model of torch: on a GPU one too large would end the process.
    if device.kind is not DeviceKind.GPU or member.model.format is ModelFormat.ONNX:
        neighbours["extreme"] = _extreme_row(row, device)
    for who, others in neighbours.items():
        beside = [make_plausible(spec.name, values) for spec, values in zip(inputs, others, strict=True)]
        answer = _try_predict(model, _concatenate(row, beside))
        if answer is not None and all(len(values) == 2 for values in answer):
            yield who, 0, answer


def _extreme_row(row: _Batch, device: Device) -> _Batch:
    """Values far from the ordinary. Whole numbers may be indices: on a GPU one too large would end the process."""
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


def _try_predict(model: Model, rows: _Batch) -> _Batch | None:
    """What the model answers, copied; None where it fails, which a later step tells about."""
    try:
        return [answer.copy() for answer in model.predict(rows)]
    except Exception as error:
        if is_out_of_memory(error):
            raise
        return None


def _concatenate(*parts: _Batch) -> _Batch:
    return [np.concatenate(values) for values in zip(*parts, strict=True)]


def _with_traced_batch_size(member: Member, model: Model, row: _Batch) -> Model:
    """The model in batches of the size that it was traced with, where there is one."""
    for size in _TRACED_BATCH_SIZES:
        answer = _try_predict(model, [np.repeat(values, size, axis=0) for values in row])
        if answer is not None and all(len(values) == size for values in answer):
            logger.warning(
                "member '%s' computes batches of %d rows only, and fewer at the same cost; export it with a variable "
                "first axis",
                member.name,
                size,
            )
            return FixedBatchModel(model, size)
    return model


def _tolerance(member: Member, device: Device) -> float:
    """What rounding may come to, as a share of the largest value."""
    if not member.precision.full:
        return 5e-2
    return 1e-2 if device.kind is DeviceKind.GPU else 1e-3


# The longest rows that a model takes, where their length varies: most files do not tell, and 512 are a BERT's most.


def find_max_length(model: Model, inputs: Sequence[TensorSpec]) -> int | None:
    """The longest variable dimension that a model computes, found by trying; None where no input has any.

    One that takes no length at all is left to the warm-up, which tells why.
    """
    most = _declared_max_length(inputs)
    if most is None or _accepts_length(model, inputs, most):
        return most
    works, fails = 0, most
    while fails - works > 1:
        middle = 1 << (fails - 1).bit_length() - 1 if not works else (works + fails) // 2
        if _accepts_length(model, inputs, middle):
            works = middle
        else:
            fails = middle
    return works or most


def check_length(member: str, model: Model, inputs: Sequence[TensorSpec]) -> None:
    """Make sure that a member takes rows as long as the manifest allows.

    Raises:
        ModelInvalidError: It does not; the message tells what to write.
    """
    longest = find_max_length(model, inputs)
    if longest != _declared_max_length(inputs):
        raise ModelInvalidError(f"member '{member}': {_length_hint(inputs, longest)}")


def limit_length(member: str, model: Model, inputs: Sequence[TensorSpec]) -> Model:
    """A model that refuses longer rows than it takes in words that tell how many these are."""
    try:
        longest = find_max_length(model, inputs)
    except Exception as error:
        if is_out_of_memory(error):  # for the longest rows; shorter ones may have room
            return model
        raise
    if longest is None or longest == _declared_max_length(inputs):
        return model
    logger.warning("member '%s': %s", member, _length_hint(inputs, longest))
    return _LengthLimitedModel(model, inputs, longest)


class _LengthLimitedModel:
    def __init__(self, model: Model, inputs: Sequence[TensorSpec], longest: int) -> None:
        self._model, self._inputs, self._longest = model, inputs, longest

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        for spec, values in zip(self._inputs, inputs, strict=True):
            length = max((n for n, dim in zip(values.shape[1:], spec.shape, strict=True) if dim == -1), default=0)
            if length > self._longest:
                raise ValueError(f"'{spec.name}' has {length} elements a row, at most {self._longest} are taken")
        return self._model.predict(inputs)


def _declared_max_length(inputs: Sequence[TensorSpec]) -> int | None:
    return max((spec.max_length for spec in inputs if not spec.fixed), default=None)


def _length_hint(inputs: Sequence[TensorSpec], longest: int | None) -> str:
    place = next(i for i, spec in enumerate(inputs) if not spec.fixed and spec.max_length > (longest or 0))
    return f"takes at most {longest} elements of '{inputs[place].name}' a row; set inputs[{place}].maxLength: {longest}"


def _accepts_length(model: Model, inputs: Sequence[TensorSpec], length: int) -> bool:
    random = np.random.default_rng(0)
    try:
        model.predict([random_rows(spec, 1, length, random) for spec in inputs])
    except Exception as error:
        if is_out_of_memory(error):
            raise
        return False
    return True


# Distinguishes the loss of a GPU's context from the failure of a single batch.
#
# Some errors of CUDA end the context that a process has on the device: a failed assertion, an illegal address, memory
# that cannot be corrected. Every later call fails then, until the process ends. Others, lack of memory above all, do not.


def check_device(
    member: str, model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], error: Exception
) -> None:
    """After a batch has failed: make sure that this process can still compute.

    Which errors end a context differs between libraries and their versions, so the model is asked: one that fails on
    the made-up rows that it has answered before it was ready fails on everything.

    Args:
        member: Its name.
        model: It has answered such rows before.
        inputs: The manifest's.
        outputs: The manifest's.
        error: What the batch has failed with.

    Raises:
        DeviceUnavailableError: the process has lost its device, and has to end.
    """
    if is_out_of_memory(error) or (cause := find_cuda_error(error)) is None:
        return
    try:
        warm_up(member, model, inputs, outputs, 1)
    except OutOfMemoryError:
        return
    except Exception as after:
        raise DeviceUnavailableError(f"member '{member}' has lost its GPU: {cause}") from after
