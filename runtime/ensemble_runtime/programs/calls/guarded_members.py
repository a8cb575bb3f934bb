"""The `CallGuard` of a serving worker's members: it switches off a member that differs, in all workers.

`EngineGuard` compares the outputs, as it does for an engine. But its reference there is the member's file, so only the
calls that are sampled here can show a fault in the conversion of the user's model to that file.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from functools import cached_property
from typing import Any, Protocol

from ensemble_runtime.checks.outputs import measure_scales
from ensemble_runtime.checks.samples import SampleBatch, read_samples
from ensemble_runtime.checks.tolerances import INT8, get_rounding_tolerance
from ensemble_runtime.config import DeviceKind, Precision, RuntimeConfig
from ensemble_runtime.config.call_outcomes import CONVERSION, CallOutcome
from ensemble_runtime.data.storage.cache import FetchedModel, verified_path
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.engines.guard import EngineGuard
from ensemble_runtime.models.engines.tuning_cache import TuningCache
from ensemble_runtime.programs.functions.layout import EnsembleLayout
from ensemble_runtime.programs.functions.tensors.domains import declare_domains
from ensemble_runtime.programs.transforms.base import Array, Tensors
from ensemble_runtime.programs.transforms.worker_interface import CallSample, Members, Place

logger = logging.getLogger(__name__)


class WorkerCounters(Protocol):
    """The statistics of the worker in which a program runs."""

    def count_call(self, model: str, outcome: CallOutcome) -> None:
        """Count a call of a member."""

    def count_original_call(self) -> None:
        """Count a call that has run on an original model."""

    def count_batch(self, member: int, rows: int, started: int, *, has_failed: bool) -> None:
        """Count a batch that a member has computed in this process, since a `perf_counter_ns`."""

    def publish_call_times(self, member: int, own_seconds: float, member_seconds: float) -> None:
        """Publish the times of a call that has run both on the model's own method and on its member."""

    def pause_group_timer(self) -> AbstractContextManager[None]:
        """Leave a block in which the members compute out of the time of the program's own code."""


class MemberGuards:
    """One worker's guard of each member. A member that it switches off is off in all workers of its set."""

    def __init__(
        self,
        config: RuntimeConfig,
        layout: EnsembleLayout,
        samples: FetchedModel | None,
        switched_off: memoryview,
    ) -> None:
        """The outputs in the file of `samples` give each comparison its scale. The workers share `switched_off`."""
        self.domains = declare_domains(layout, config)
        self._config = config
        self._outputs = {member.member: member.output.tensors for member in layout.members}
        self._samples = samples
        self._indices = {member.name: index for index, member in enumerate(config.members)}
        self._flags = switched_off

    @cached_property
    def _guards(self) -> dict[str, EngineGuard]:
        """The first sample creates them. Alone, an output near 0 would make any rounding look like an error."""
        config = self._config
        has_gpu = any(device.kind is not DeviceKind.CPU for device in config.devices) or bool(config.remotes)
        kind = DeviceKind.GPU if has_gpu else DeviceKind.CPU
        batches = self._read_batches()
        guards = {}
        for member in config.members:
            is_quantized = member.precision is Precision.INT8
            tolerance = INT8.relative if is_quantized else get_rounding_tolerance(member.precision, kind)
            scales = measure_scales(self._list_stored_outputs(batches, member.name), tolerance)
            guards[member.name] = EngineGuard(f"member '{member.name}'", [CONVERSION], tolerance, TuningCache(), scales)
        return guards

    def _read_batches(self) -> Sequence[SampleBatch]:
        if self._samples is not None:
            with suppress(EnsembleError):  # a later `save` has replaced the file, and the live outputs set the scale
                return read_samples(verified_path(self._samples), max_requests=0).batches
        return ()

    def _list_stored_outputs(self, batches: Sequence[SampleBatch], member: str) -> Iterator[list[Array]]:
        names = self._outputs.get(member, ())
        for batch in batches:
            outputs = batch.outputs.get(member, {})
            if outputs.keys() >= set(names):
                yield [outputs[name] for name in names]

    def is_switched_off(self, member: str) -> bool:
        """Return whether all calls of a member run on the model's own method."""
        return bool(self._flags[self._indices[member]])

    def switch_off(self, member: str, reason: str) -> None:
        """Keep all further calls from a member."""
        if not self.is_switched_off(member):
            self._flags[self._indices[member]] = 1
            logger.warning("member '%s': its calls now run on the model's own method, because %s", member, reason)

    def compare(self, sample: CallSample) -> bool:
        """Return whether a member has returned the own method's output, and switch it off if not."""
        guard = self._guards[sample.member]
        expected = sample.list_arrays(sample.expected)
        actual = sample.list_arrays(sample.actual)
        has_same_structure = len(expected) == len(actual)
        if has_same_structure:
            guard.compare(expected, actual, time.perf_counter())
        if has_same_structure and not guard.is_demoted:
            return True
        self.switch_off(sample.member, "their outputs have differed")
        return False


class GuardedMembers(Members):
    """The base class of a serving worker's members, wherever they compute."""

    def __init__(self, guards: MemberGuards, counters: WorkerCounters) -> None:
        self._guards = guards
        self._counters = counters

    def begin(self) -> None:
        """Serve the calls of further records."""

    def is_in_domain(self, member: str, rows: Tensors, get_argument: Callable[[], Any]) -> bool:
        """See `Members.is_in_domain`."""
        domain = self._guards.domains.get(member)
        return domain is None or domain.contains(rows, get_argument)

    def record_sample(self, sample: CallSample) -> bool:
        """See `Members.record_sample`."""
        return sample.member_seconds is not None and self._guards.compare(sample)

    def switch_off(self, member: str, reason: str) -> None:
        """See `Members.switch_off`."""
        self._guards.switch_off(member, reason)

    def count_call(self, member: str, outcome: CallOutcome) -> None:
        """See `Members.count_call`."""
        self._counters.count_call(member, outcome)

    def _choose_own_method(self, member: str, reason: CallOutcome) -> Place:
        self.count_call(member, reason)
        return Place.OWN_METHOD

    def count_original_call(self) -> None:
        """See `Members.count_original_call`."""
        self._counters.count_original_call()

    def take_unknown_categories(self, first: int, count: int) -> Sequence[tuple[int, str, str]]:
        """Return `Answered.unknown_categories` for the records at some positions, unless the cells report them."""
        return ()
