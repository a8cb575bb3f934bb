"""The rows with which a loaded member is checked, and its expected outputs: from a samples file, or from a CPU."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from ensemble_runtime.backends.base import Array, Model, dtype_of
from ensemble_runtime.backends.checks import find_working_length
from ensemble_runtime.backends.registry import get_backend
from ensemble_runtime.compare import tolerances
from ensemble_runtime.compare.samples import SampleBatch, Samples
from ensemble_runtime.config import DeviceKind, Member, Precision, RuntimeConfig, TensorSpec
from ensemble_runtime.config.tolerances import Tolerance, get_tolerance
from ensemble_runtime.config.verification import hash_member
from ensemble_runtime.engines.autotune import varied_rows
from ensemble_runtime.members.comparison import Row, describe_mismatch, split_rows
from ensemble_runtime.members.stacked_inputs import StackedInput

Batch = Sequence[Array]
"""One array for each of the manifest's inputs."""

_SYNTHETIC_ROWS = 8
_SYNTHETIC_LENGTH = 32
_SYNTHETIC_OUTLIER_SHARE = 0.25


class UnverifiableError(Exception):
    """There are no outputs that the member must reproduce. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class Expectation:
    """The outputs that one member must return for some batches."""

    batches: Sequence[Batch]
    outputs: Sequence[Row]
    """The outputs of every row of the batches, in order."""
    is_synthetic: bool
    """Whether a CPU computed the outputs for synthetic inputs. Otherwise they are from the samples file."""

    def find_mismatch(
        self, member: Member, path: Path, specs: Sequence[TensorSpec], actual: Sequence[Row], device: DeviceKind
    ) -> str | None:
        """Return how a member's outputs differ, or None if they match. `path` is its model file."""
        mismatch = describe_mismatch(specs, self.outputs, actual, self._widen(get_tolerance(member.precision, device)))
        if mismatch is None:
            return None
        # Only now, because it may read the whole file.
        precision = get_backend(member.model.format).read_lowest_precision(path)
        if precision is Precision.FP32:
            return mismatch
        return describe_mismatch(specs, self.outputs, actual, self._widen(get_tolerance(precision)))

    def _widen(self, tolerance: Tolerance) -> Tolerance:
        if not self.is_synthetic:
            return tolerance
        widened = tolerances.SYNTHETIC_HALF if tolerance == tolerances.HALF else tolerance
        return replace(widened, outlier_share=_SYNTHETIC_OUTLIER_SHARE)


class StoredRows:
    """The rows of a samples file, in the batches that a cell runs."""

    def __init__(self, samples: Samples, config: RuntimeConfig, batch_size: int) -> None:
        """Keep the rows that the manifest still allows; `maxLength` or `maxBytes` may have been lowered since."""
        self._digests = samples.members
        self._config = config
        batches = [_add_stacked_inputs(batch, config) for batch in samples.batches]
        self._stored = [batch for batch in batches if _has_inputs(batch, config.inputs)]
        inputs = [[batch.inputs[spec.name] for spec in config.inputs] for batch in self._stored]
        self._batches = [
            [values.astype(dtype_of(spec)) for spec, values in zip(config.inputs, batch, strict=True)]
            for batch in _split_batches(inputs, batch_size)
        ]

    def get_expectation(self, member: Member, model_sha256: str) -> Expectation:
        """Return a member's stored outputs. All members share one list of batches.

        Raises:
            UnverifiableError: The stored outputs do not apply to the member as it is now.
        """
        config = self._config
        stored = self._digests.get(member.name)
        current = hash_member(member, model_sha256, config.inputs, config.outputs, config.predictions)
        if member.dropout:
            raise UnverifiableError("its outputs are random (`dropout`)")
        if member.rows_interact:
            raise UnverifiableError("its outputs depend on the batch (`rowsInteract`)")
        if stored is None:
            raise UnverifiableError("the samples file has no outputs for it; run `ensemblectl verify --write`")
        if stored != current:
            changed = "file has" if stored.settings == current.settings else "settings have"
            raise UnverifiableError(f"its {changed} changed since `ensemblectl verify --write`; run that again")
        outputs = [batch.outputs[member.name] for batch in self._stored]
        has_outputs = all(spec.name in tensors for tensors in outputs for spec in config.outputs)
        if not outputs or not has_outputs:
            raise UnverifiableError("no stored row fits the manifest; run `ensemblectl verify --write` again")
        rows = [row for tensors in outputs for row in split_rows([tensors[spec.name] for spec in config.outputs])]
        return Expectation(self._batches, rows, is_synthetic=False)


def compute_expectation(member: Member, reference: Model, config: RuntimeConfig, batch_size: int) -> Expectation:
    """Run a member's reference model, which is on a CPU, on synthetic rows.

    Raises:
        UnverifiableError: Its outputs are random.
        Exception: Any error of the model.
    """
    random = np.random.default_rng(0)
    length = find_working_length(reference, config.inputs, _SYNTHETIC_LENGTH)
    rows = [varied_rows(spec, _SYNTHETIC_ROWS, length, random) for spec in config.inputs]
    # A GPU pads larger batches, which would change the outputs of rows that interact.
    batches = list(_split_batches([rows], 1 if member.rows_interact else batch_size))
    outputs = [row for batch in batches for row in split_rows(reference.predict(batch))]
    repeated = split_rows(reference.predict(batches[0]))
    if describe_mismatch(config.outputs, outputs[: len(repeated)], repeated, get_tolerance(Precision.FP32)):
        raise UnverifiableError("its outputs are random")
    return Expectation(batches, outputs, is_synthetic=True)


def _add_stacked_inputs(batch: SampleBatch, config: RuntimeConfig) -> SampleBatch:
    """Compute the inputs of higher stack levels from the stored outputs, where the batch has those."""
    inputs = dict(batch.inputs)
    for spec in config.inputs:
        if spec.stack is not None:
            stacked = StackedInput(spec, config.outputs, config.combination)
            with suppress(KeyError, IndexError):  # the members or their outputs have changed since
                inputs[spec.name] = stacked.compute(lambda name, i: batch.outputs[name][config.outputs[i].name])
    return replace(batch, inputs=inputs)


def _has_inputs(batch: SampleBatch, inputs: Sequence[TensorSpec]) -> bool:
    return all(spec.name in batch.inputs and _is_valid_input(batch.inputs[spec.name], spec) for spec in inputs)


def _is_valid_input(values: Array, spec: TensorSpec) -> bool:
    is_text = values.dtype.kind == "S"
    if is_text != spec.text or values.ndim != len(spec.shape) + 1:
        return False
    if is_text and values.itemsize > spec.itemsize:
        return False
    sizes = zip(values.shape[1:], spec.shape, strict=True)
    return all(size <= spec.max_length if declared == -1 else size == declared for size, declared in sizes)


def _split_batches(batches: Sequence[Batch], batch_size: int) -> Iterator[Batch]:
    """Split batches into parts of 1, 2, 4, ... rows, because engines and CUDA graphs differ between batch sizes."""
    size = 1
    for batch in batches:
        start = 0
        while start < len(batch[0]):
            yield [values[start : start + size] for values in batch]
            start += size
            size = min(2 * size, batch_size)
