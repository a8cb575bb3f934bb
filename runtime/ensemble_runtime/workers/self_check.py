"""Checks that a cell, on its device and engines, returns the outputs that its members should.

The expected outputs are those of the samples file. A GPU member without stored outputs is compared with a CPU instead.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from ensemble_runtime.backends.base import Array
from ensemble_runtime.backends.checks import classify_error, summarize_error
from ensemble_runtime.compare.samples import read_samples
from ensemble_runtime.config import DeviceKind, Member
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.verification import SAMPLES_KEY, VerificationState
from ensemble_runtime.errors import EnsembleError, ModelInvalidError
from ensemble_runtime.members.comparison import Row, split_rows
from ensemble_runtime.members.expectations import Batch, Expectation, StoredRows, UnverifiableError, compute_expectation
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.storage.cache import FetchedModel, verified_path, verified_prepare_path

logger = logging.getLogger(__name__)

Predict = Callable[[Batch], Sequence[Array]]
"""Computes a batch as the cell does for requests. A fused group returns the outputs of all its members in order."""


@dataclass(frozen=True, slots=True)
class _MemberCheck:
    """One member's part of a cell's check."""

    position: int
    """The member's position in its fused group."""
    member: Member
    expectation: Expectation


class CellCheck:
    """The expected outputs of the members that one cell computes."""

    def __init__(
        self, arena: Arena, cell: int, files: Mapping[str, FetchedModel], *, compares_with_cpu: bool = True
    ) -> None:
        """Read the samples file, and compute on a CPU what it lacks for a GPU.

        Args:
            arena: The arena with the configuration of the version to check.
            cell: A cell with a model of its own, or the leader of a fused group.
            files: The fetched files of that version.
            compares_with_cpu: False for a model that has been compared already.
        """
        config = arena.config
        self._config = config
        self._files = files
        self._batch_size = config.cells[cell].batch_size
        self._device = next(device for device in config.devices if device.name == config.cells[cell].device)
        observed = arena.observed[arena.geometry.hosts[cell]].get()
        self._device_label = f"{self._device.name} ({', '.join(filter(None, (self._device.type, observed)))})"
        self._checks: list[_MemberCheck] = []
        self.states: dict[int, VerificationState] = {}
        """The state of each member's cell, should the check pass. It is empty without a samples file."""
        self.mismatch: str | None = None
        """The result of the last run: a message that names the member and the device, or None if all match."""

        stored = self._read_stored_rows()
        for position, each in enumerate(arena.geometry.computed[cell]):
            member = config.members[arena.geometry.member_of[each]]
            expectation = None
            if config.verification is not None:
                expectation = self._find_stored_outputs(member, stored)
                self.states[each] = VerificationState.VERIFIED if expectation else VerificationState.UNVERIFIED
            if expectation is None and compares_with_cpu and self._is_on_gpu(member):
                expectation = self._compute_on_cpu(member, files[member.name])
            if expectation is not None:
                self._checks.append(_MemberCheck(position, member, expectation))

    def run(self, predict: Predict) -> str | None:
        """Run all batches, and return `mismatch`."""
        for _ in self.run_in_steps(predict):
            pass
        return self.mismatch

    def run_in_steps(self, predict: Predict) -> Iterator[None]:
        """Run one batch in each step, so that the cell can serve in between, and then set `mismatch`.

        Raises:
            EnsembleError: The device is out of memory or unavailable.
        """
        self.mismatch = None
        results: dict[int, list[Row]] = {}  # by list of batches: a fused group runs the stored rows only once
        for check in self._checks:
            batches = check.expectation.batches
            if id(batches) not in results:
                results[id(batches)] = []
                for batch in batches:
                    try:
                        results[id(batches)] += split_rows(predict(batch))
                    except Exception as error:  # a model may raise anything
                        self.mismatch = self._describe_failure(check, error)
                        return
                    yield
            self.mismatch = self._compare(check, results[id(batches)])
            if self.mismatch is not None:
                return

    def _compare(self, check: _MemberCheck, rows: Sequence[Row]) -> str | None:
        specs = self._config.outputs
        first = check.position * len(specs)
        actual = [row[first : first + len(specs)] for row in rows]
        path = self._files[check.member.name].path
        mismatch = check.expectation.find_mismatch(check.member, path, specs, actual, self._device.kind)
        if mismatch is not None:
            return self._describe(check, mismatch)
        logger.info("member '%s' on %s matches %s", check.member.name, self._device.name, _name_source(check))
        return None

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

    def _read_stored_rows(self) -> StoredRows | UnverifiableError:
        """Return the rows of the samples file, or the reason why there are none."""
        if self._config.verification is None:
            return UnverifiableError("there is no samples file")
        if self._device.kind is DeviceKind.SIMULATED:
            return UnverifiableError("a simulated device runs no model")
        try:
            samples = read_samples(verified_path(self._files[SAMPLES_KEY]))
        except EnsembleError as error:
            # The supervisor has read it. A worker must be able to restart after `verify --write` has replaced it.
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

    def _compute_on_cpu(self, member: Member, file: FetchedModel) -> Expectation | None:
        from ensemble_runtime.members.loader import load_cpu_reference  # simulated devices need no model library

        if member.dropout:
            return None
        config = self._config
        files = verified_path(file), verified_prepare_path(file)
        outputs = config.combination.to_member_outputs(config.outputs)
        try:
            reference = load_cpu_reference(member, files, config.inputs, outputs, config.predictions)
            return compute_expectation(member, reference, config, self._batch_size)
        except Exception as error:  # some models run only on a GPU
            reason = error if isinstance(error, UnverifiableError | EnsembleError) else summarize_error(error)
            logger.warning(
                "member '%s' on %s cannot be compared with a CPU: %s", member.name, self._device.name, reason
            )
            return None


def _name_source(check: _MemberCheck) -> str:
    return "its outputs on a CPU" if check.expectation.is_synthetic else "the samples of `verification`"
