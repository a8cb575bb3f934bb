"""The rows with which a loaded member is checked, and its expected outputs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.member_outputs import Row, describe_mismatch, split_rows
from ensemble_runtime.checks.samples import SampleBatch, Samples
from ensemble_runtime.checks.subsets import match_subset
from ensemble_runtime.checks.tolerances import Tolerance, get_tolerance
from ensemble_runtime.config import DeviceKind, Member, Precision, RuntimeConfig, TensorSpec
from ensemble_runtime.config.verification import hash_member
from ensemble_runtime.models.backends.base import Array, dtype_of
from ensemble_runtime.models.backends.registry import get_backend
from ensemble_runtime.models.members.stacked_inputs import StackedInput

Batch = Sequence[Array]
"""One array for each of the manifest's inputs."""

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
    full_shapes: Sequence[Mapping[str, tuple[int, ...]]] = ()
    """For each row, its `SampleBatch.full_shapes`. It is empty if all outputs are whole."""

    def find_mismatch(
        self, member: Member, path: Path, specs: Sequence[TensorSpec], actual: Sequence[Row], device: DeviceKind
    ) -> str | None:
        """Return how a member's outputs for the first rows differ, or None if they match. `path` is its model file."""
        expected = self.outputs[: len(actual)]
        actual = [self._match_subsets(index, specs, row) for index, row in enumerate(actual)]
        mismatch = describe_mismatch(specs, expected, actual, self._widen(get_tolerance(member.precision, device)))
        if mismatch is None:
            return None
        # Only now, because it may read the whole file.
        precision = get_backend(member.model.format).read_lowest_precision(path)
        if precision is Precision.FP32:
            return mismatch
        return describe_mismatch(specs, expected, actual, self._widen(get_tolerance(precision)))

    def _match_subsets(self, index: int, specs: Sequence[TensorSpec], row: Row) -> Row:
        shapes = self.full_shapes[index] if self.full_shapes else {}
        return [match_subset(values[None], shapes.get(spec.name))[0] for spec, values in zip(specs, row, strict=True)]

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
        self._clock = samples.provenance.clock
        self._config = config
        batches = [_add_stacked_inputs(batch, config) for batch in samples.batches]
        self._stored = [batch for batch in batches if _has_inputs(batch, config.inputs)]
        inputs = [[batch.inputs[spec.name] for spec in config.inputs] for batch in self._stored]
        self._batches = [
            [values.astype(dtype_of(spec)) for spec, values in zip(config.inputs, batch, strict=True)]
            for batch in split_batches(inputs, batch_size)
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
        if member.name in self._clock.members:
            raise UnverifiableError("it reads the clock")
        if stored is None:
            raise UnverifiableError("the samples file has no outputs for it; run `ensemblectl verify --write`")
        if stored != current:
            changed = "file has" if stored.settings == current.settings else "settings have"
            raise UnverifiableError(f"its {changed} changed since `ensemblectl verify --write`; run that again")
        outputs = [batch.outputs[member.name] for batch in self._stored]
        has_outputs = all(spec.name in tensors for tensors in outputs for spec in config.outputs)
        if not outputs or not has_outputs:
            raise UnverifiableError("no stored row fits the manifest; run `ensemblectl verify --write` again")
        return build_expectation(member.name, config.outputs, self._stored, self._batches, is_synthetic=False)


def build_expectation(
    member: str,
    specs: Sequence[TensorSpec],
    recorded: Sequence[SampleBatch],
    batches: Sequence[Batch],
    *,
    is_synthetic: bool,
) -> Expectation:
    """Return a member's recorded outputs. `batches` has the same rows, as the cell runs them."""
    rows: list[Row] = []
    full_shapes = []
    for batch in recorded:
        rows += split_rows([batch.outputs[member][spec.name] for spec in specs])
        full_shapes += [batch.full_shapes] * batch.rows
    return Expectation(batches, rows, is_synthetic, full_shapes)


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


def split_batches(batches: Sequence[Batch], batch_size: int) -> Iterator[Batch]:
    """Split batches into parts of 1, 2, 4, ... rows, because engines and CUDA graphs differ between batch sizes."""
    size = 1
    for batch in batches:
        start = 0
        while start < len(batch[0]):
            yield [values[start : start + size] for values in batch]
            start += size
            size = min(2 * size, batch_size)
