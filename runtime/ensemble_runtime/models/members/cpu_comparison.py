"""Computes on a CPU the outputs that a GPU member must reproduce, within budgets of bytes and seconds.

One CPU thread can take hundreds of times as long as the GPU, so the outputs are kept in the engine cache. Only they are
reused: each start compares its own device with them.
"""

from __future__ import annotations

import io
import logging
import time
import zipfile
from collections.abc import Callable, Sequence

import numpy as np

from ensemble_runtime.checks.member_outputs import describe_mismatch, split_rows
from ensemble_runtime.checks.samples import SampleBatch, Samples, decode_samples, encode_samples
from ensemble_runtime.checks.tolerances import get_tolerance
from ensemble_runtime.config import Member, Precision, RuntimeConfig
from ensemble_runtime.config.verification import MemberDigests, hash_member, list_compactable_outputs
from ensemble_runtime.data.storage.artifacts import ArtifactCache
from ensemble_runtime.data.storage.cache import FetchedModel, verified_path
from ensemble_runtime.models.backends.base import Model, dtype_of
from ensemble_runtime.models.backends.checks import find_working_length
from ensemble_runtime.models.engines.autotune import make_varied_batch
from ensemble_runtime.models.members.expectations import (
    Batch,
    Expectation,
    UnverifiableError,
    build_expectation,
    split_batches,
)

logger = logging.getLogger(__name__)

_MAX_ROWS = 8
_MAX_BYTES = 32 * 2**20
"""The limit of the inputs and outputs of a member's rows. There is always one row."""
_MEMBER_SECONDS = 30.0
"""A member gets further rows only if all its passes end within this time."""
_PROCESS_SECONDS = 300.0
"""No further member is computed after this time, which is half of the default `startupTimeoutMs`."""
_LENGTH = 32


class CpuComparison:
    """The CPU outputs of the members that one process loads together. They share its time budget."""

    def __init__(self, config: RuntimeConfig, clock: Callable[[], float] = time.monotonic) -> None:
        self._config = config
        self._clock = clock
        self._spent_seconds = 0.0

    def get_expectation(
        self, member: Member, file: FetchedModel, batch_size: int, load_reference: Callable[[], Model]
    ) -> Expectation:
        """Return a member's outputs for synthetic rows, from the engine cache or else from its reference model.

        Raises:
            UnverifiableError: Its outputs are random, or the time budget is used up.
            Exception: Any error of the model.
        """
        config = self._config
        digests = hash_member(member, file.sha256, config.inputs, config.outputs, config.predictions)
        artifacts = self._open_artifacts(member, file)
        name = repr(("outputs on a CPU", digests, batch_size))
        cached = artifacts.read(name)
        if cached is None:
            recorded = self._record_within_budget(member, batch_size, load_reference)
            _store_batches(artifacts, name, member, digests, recorded)
        else:
            recorded = decode_samples(io.BytesIO(cached)).batches
        batches = []
        for batch in recorded:
            batches.append([batch.inputs[spec.name].astype(dtype_of(spec), copy=False) for spec in config.inputs])
        return build_expectation(member.name, config.outputs, recorded, batches, is_synthetic=True)

    def _open_artifacts(self, member: Member, file: FetchedModel) -> ArtifactCache:
        """Return the member's cache, which is disabled if its key cannot cover all that the outputs depend on."""
        is_unpinned = member.prepare is not None and member.prepare.sha256 is None
        imports_libraries = any(source.allow_code or source.allow_pickle for source in member.sources)
        if is_unpinned or imports_libraries:
            return ArtifactCache()
        inputs = [spec.model_dump_json() for spec in self._config.inputs]
        context = (member.name, member.precision, member.rows_interact, inputs)
        return ArtifactCache(verified_path(file), repr(context))

    def _record_within_budget(
        self, member: Member, batch_size: int, load_reference: Callable[[], Model]
    ) -> Sequence[SampleBatch]:
        if self._spent_seconds >= _PROCESS_SECONDS:
            raise UnverifiableError(
                f"other members have used the budget of {_PROCESS_SECONDS:g} s; run `ensemblectl verify --write`"
            )
        started = self._clock()
        try:
            return self._record_batches(member, load_reference(), batch_size)
        finally:
            self._spent_seconds += self._clock() - started

    def _record_batches(self, member: Member, reference: Model, batch_size: int) -> list[SampleBatch]:
        """Run one row twice, and then as many further rows as the member's time allows."""
        # A GPU pads larger batches, which would change the outputs of rows that interact.
        first, *others = split_batches([self._make_rows(reference)], 1 if member.rows_interact else batch_size)
        started = self._clock()
        recorded = [self._record_batch(member, reference, first)]
        self._check_repeatable(member, recorded[0], self._record_batch(member, reference, first))
        passes = 2
        for batch in others:
            row_seconds = (self._clock() - started) / passes
            passes += len(batch[0])
            if passes * row_seconds > _MEMBER_SECONDS:
                break
            recorded.append(self._record_batch(member, reference, batch))
        return recorded

    def _make_rows(self, reference: Model) -> Batch:
        config = self._config
        # Variable dimensions are short here.
        row_bytes = sum(spec.row_bytes for spec in (*config.inputs, *config.outputs) if spec.fixed)
        count = max(1, min(_MAX_ROWS, _MAX_BYTES // max(1, row_bytes)))
        random = np.random.default_rng(0)
        length = find_working_length(reference, config.inputs, _LENGTH)
        return make_varied_batch(config.inputs, count, length, random)

    def _record_batch(self, member: Member, reference: Model, batch: Batch) -> SampleBatch:
        config = self._config
        inputs = {spec.name: values for spec, values in zip(config.inputs, batch, strict=True)}
        results = zip(config.outputs, reference.predict(batch), strict=True)
        outputs = {spec.name: values.copy() for spec, values in results}  # models reuse their buffers
        recorded = SampleBatch(inputs, {member.name: outputs})
        return recorded.compact(list_compactable_outputs(config.inputs, config.outputs))

    def _check_repeatable(self, member: Member, first: SampleBatch, second: SampleBatch) -> None:
        expected = split_rows(list(first.outputs[member.name].values()))
        repeated = split_rows(list(second.outputs[member.name].values()))
        if describe_mismatch(self._config.outputs, expected, repeated, get_tolerance(Precision.FP32)):
            raise UnverifiableError("its outputs are random")


def _store_batches(
    artifacts: ArtifactCache, name: str, member: Member, digests: MemberDigests, batches: Sequence[SampleBatch]
) -> None:
    if not artifacts.is_enabled:
        return
    try:
        # Synthetic floats hardly compress.
        artifacts.write(name, encode_samples(Samples({member.name: digests}, batches), zipfile.ZIP_STORED))
    except ValueError as error:
        logger.info("member '%s': cannot cache its outputs on a CPU: %s", member.name, error)
