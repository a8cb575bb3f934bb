"""Checks that a cell, on its device and engines, returns the outputs that its members should.

The expected outputs are those of the samples file. A GPU member without stored outputs is compared with a CPU instead.
A cell with slow rows runs only as many as fit into its time budget, provided that those match.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from ensemble_runtime.checks.member_outputs import Row, split_rows
from ensemble_runtime.checks.samples import Samples, read_samples
from ensemble_runtime.config import DeviceKind, Member
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.verification import SAMPLES_KEY, VerificationState
from ensemble_runtime.data.storage.cache import FetchedModel, verified_path, verified_prepare_path
from ensemble_runtime.errors import EnsembleError, ModelInvalidError
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import classify_error, summarize_error
from ensemble_runtime.models.engines.tuning_cache import TuningCache
from ensemble_runtime.models.members.cpu_comparison import CpuComparison
from ensemble_runtime.models.members.expectations import Batch, Expectation, StoredRows, UnverifiableError
from ensemble_runtime.server.shm.arena import Arena

logger = logging.getLogger(__name__)

Predict = Callable[[Batch], Sequence[Array]]
"""Computes a batch as the cell does for requests. A fused group returns the outputs of all its members in order."""

_RUN_SECONDS = 30.0
"""No further batch starts after this time, if the rows so far match."""


@dataclass(frozen=True, slots=True)
class _MemberCheck:
    """One member's part of a cell's check."""

    position: int
    """The member's position in its fused group."""
    member: Member
    expectation: Expectation


@dataclass(slots=True)
class _Run:
    """The progress of a cell through a list of batches, which the members of a fused group share."""

    pending: deque[Batch]
    rows: list[Row] = field(default_factory=list)
    seconds: float = 0.0


class CellCheck:
    """The expected outputs of the members that one cell computes."""

    def __init__(
        self,
        arena: Arena,
        cell: int,
        files: Mapping[str, FetchedModel],
        cpu: CpuComparison | None = None,
        clock: Callable[[], float] = time.monotonic,
        read: Callable[..., Samples] = read_samples,
    ) -> None:
        """Read the samples file, and compute on a CPU what it lacks for a GPU.

        Args:
            arena: The arena with the configuration of the version to check.
            cell: A cell with a model of its own, or the leader of a fused group.
            files: The fetched files of that version.
            cpu: Computes what the samples file lacks. None for a model that has been compared already.
            clock: Measures the time budget.
            read: Reads the samples file. The cells of one process share a function that does so only once.
        """
        config = arena.config
        self._config = config
        self._files = files
        self._clock = clock
        self._batch_size = config.cells[cell].batch_size
        self._device = next(device for device in config.devices if device.name == config.cells[cell].device)
        observed = arena.observed[arena.geometry.hosts[cell]].get()
        self._device_label = f"{self._device.name} ({', '.join(filter(None, (self._device.type, observed)))})"
        self._checks: list[_MemberCheck] = []
        self.states: dict[int, VerificationState] = {}
        """The state of each member's cell, should the check pass. It is empty without a samples file."""
        self.mismatch: str | None = None
        """The result of the last run: a message that names the member and the device, or None if all match."""

        stored = self._read_stored_rows(read)
        for position, each in enumerate(arena.geometry.computed[cell]):
            member = config.members[arena.geometry.member_of[each]]
            expectation = None
            if config.verification is not None:
                expectation = self._find_stored_outputs(member, stored)
                self.states[each] = VerificationState.VERIFIED if expectation else VerificationState.UNVERIFIED
            if expectation is None and cpu is not None and self._is_on_gpu(member):
                expectation = self._compute_on_cpu(member, cpu, arena.tuning_caches[each])
            if expectation is not None:
                self._checks.append(_MemberCheck(position, member, expectation))

    def run(self, predict: Predict) -> str | None:
        """Run the batches, and return `mismatch`."""
        for _ in self.run_in_steps(predict):
            pass
        return self.mismatch

    def run_in_steps(self, predict: Predict) -> Iterator[None]:
        """Run one batch in each step, so that the cell can serve in between, and then set `mismatch`.

        Raises:
            EnsembleError: The device is out of memory or unavailable.
        """
        self.mismatch = None
        runs: dict[int, _Run] = {}  # by list of batches: a fused group runs the stored rows only once
        for check in self._checks:
            batches = check.expectation.batches
            run = runs.setdefault(id(batches), _Run(deque(batches)))
            while run.pending and not self._can_stop_early(check, run):
                started = self._clock()
                try:
                    run.rows += split_rows(predict(run.pending.popleft()))
                except Exception as error:  # a model may raise anything
                    self.mismatch = self._describe_failure(check, error)
                    return
                run.seconds += self._clock() - started
                yield
            self.mismatch = self._compare(check, run.rows)
            if self.mismatch is not None:
                return
            logger.info(
                "member '%s' on %s matches %s in %d of %d rows",
                *(check.member.name, self._device.name, _name_source(check)),
                *(len(run.rows), len(check.expectation.outputs)),
            )

    def _can_stop_early(self, check: _MemberCheck, run: _Run) -> bool:
        """After a mismatch, the remaining rows show whether it is one of the outliers that the tolerance allows."""
        return run.seconds >= _RUN_SECONDS and self._compare(check, run.rows) is None

    def _compare(self, check: _MemberCheck, rows: Sequence[Row]) -> str | None:
        specs = self._config.outputs
        first = check.position * len(specs)
        actual = [row[first : first + len(specs)] for row in rows]
        path = self._files[check.member.name].path
        mismatch = check.expectation.find_mismatch(check.member, path, specs, actual, self._device.kind)
        return None if mismatch is None else self._describe(check, mismatch)

    def _describe_failure(self, check: _MemberCheck, error: Exception) -> str:
        message = self._describe(check, f"it fails with {summarize_error(error)}")
        classified = classify_error(error, message)
        if not isinstance(classified, ModelInvalidError):  # says nothing about the member's outputs
            raise classified from error
        return message

    def _describe(self, check: _MemberCheck, cause: str) -> str:
        return f"member '{check.member.name}' on {self._device_label} does not match {_name_source(check)}: {cause}"

    def _is_on_gpu(self, member: Member) -> bool:
        return self._device.kind is DeviceKind.GPU and not format_info(member.model.format).is_tabular

    def _read_stored_rows(self, read: Callable[..., Samples]) -> StoredRows | UnverifiableError:
        """Return the rows of the samples file, or the reason why there are none."""
        if self._config.verification is None:
            return UnverifiableError("there is no samples file")
        if self._device.kind is DeviceKind.SIMULATED:
            return UnverifiableError("a simulated device runs no model")
        try:
            samples = read(verified_path(self._files[SAMPLES_KEY]), max_requests=0)
        except EnsembleError as error:
            # The supervisor has read it. A process must be able to restart after `verify --write` has replaced it.
            return UnverifiableError(f"the samples file has changed since the start: {error}")
        return StoredRows(samples, self._config, self._batch_size)

    def _find_stored_outputs(self, member: Member, stored: StoredRows | UnverifiableError) -> Expectation | None:
        try:
            if isinstance(stored, UnverifiableError):
                raise stored
            return stored.get_expectation(member, self._files[member.name].sha256)
        except UnverifiableError as reason:
            logger.warning("member '%s' is unverified on %s: %s", member.name, self._device.name, reason)
            return None

    def _compute_on_cpu(self, member: Member, cpu: CpuComparison, cache: TuningCache) -> Expectation | None:
        from ensemble_runtime.models.members.loader import load_cpu_reference  # simulated devices need no model library

        if member.dropout:
            return None
        config = self._config
        file = self._files[member.name]
        files = verified_path(file), verified_prepare_path(file)
        outputs = config.combination.to_member_outputs(config.outputs)

        def load_reference() -> Model:
            return load_cpu_reference(member, files, config.inputs, outputs, config.predictions, cache)

        try:
            return cpu.get_expectation(member, file, self._batch_size, load_reference)
        except Exception as error:  # some models run only on a GPU
            reason = error if isinstance(error, UnverifiableError | EnsembleError) else summarize_error(error)
            logger.warning(
                "member '%s' on %s cannot be compared with a CPU: %s", member.name, self._device.name, reason
            )
            return None


def _name_source(check: _MemberCheck) -> str:
    return "its outputs on a CPU" if check.expectation.is_synthetic else "the samples of `verification`"
