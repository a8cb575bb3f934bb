"""Compares a batch with an eager call of its module before any caller gets a result, wherever that is due."""

from __future__ import annotations

import logging
import time
from collections.abc import Hashable

from ensemble_runtime.models.modules.batches import Batch, Job
from ensemble_runtime.models.modules.runner import ModuleRunner
from ensemble_runtime.models.modules.trees import Tree

logger = logging.getLogger(__name__)

_SAMPLE_INTERVAL = 1000
"""After a sample of one module, it serves for this multiple of the sample's time."""
_MAX_VERIFIED_BATCHES = 4096


class BatchGuard:
    """The checks of one module."""

    def __init__(self, runner: ModuleRunner) -> None:
        self._runner = runner
        self._next_sample_time = 0.0

    def divide(self, batch: Batch, output: Tree) -> list[Tree] | None:
        """Return the output of each job, or None after the shortcut that has changed one has been switched off.

        Raises:
            Exception: Any error of the module on one call alone.
        """
        # In a recurrence over the rows, the first one would be right.
        job = max(reversed(batch.jobs), key=lambda job: job.padding_share)
        traits = self._runner.get_traits(job.call.arguments)
        parts = batch.split(output)
        kind = self._describe_kind(batch, traits.verified_batches)
        is_new = kind not in traits.verified_batches or job.padding_share > traits.padding.verified_share
        is_shortcut = len(batch.jobs) > 1 or job.padding_share > 0
        is_sample = time.monotonic() >= self._next_sample_time and (is_shortcut or self._runner.name in batch.replayed)
        if (is_shortcut and is_new) or is_sample:
            if not self._is_unchanged(job, parts[batch.jobs.index(job)]):
                self._switch_off(batch, job)
                return None
            if len(traits.verified_batches) > _MAX_VERIFIED_BATCHES:
                traits.verified_batches.clear()
            traits.verified_batches.add(kind)
            traits.padding.verified_share = max(traits.padding.verified_share, job.padding_share)

        for index, each in enumerate(batch.jobs):
            if each.padding_share:
                parts[index] = traits.padding.trim(parts[index], each.length)
        return parts

    def _describe_kind(self, batch: Batch, verified: set[Hashable]) -> Hashable:
        """Equal rows would hide that a module averages them, so they verify only further batches of equal rows."""
        first, *others = batch.jobs
        is_padded = any(job.padding_share for job in batch.jobs)
        mixed = (first.row_key, is_padded, "mixed")
        if mixed in verified or not all(job.arguments.has_same_values(first.arguments) for job in others):
            return mixed
        return first.row_key, is_padded, "equal" if others else "single"

    def _is_unchanged(self, job: Job, actual: Tree) -> bool:
        runner = self._runner
        started = time.monotonic()
        arguments = job.call.arguments
        with runner.use_stream():
            expected = runner.call_eagerly(arguments)
            if job.padding_share:
                padding = runner.get_traits(arguments).padding
                padding.find_axes(expected, actual)
                actual = padding.trim(actual, job.length)
            is_unchanged = runner.is_within_noise(expected, actual, arguments)
        finished = time.monotonic()
        self._next_sample_time = finished + _SAMPLE_INTERVAL * (finished - started)
        return is_unchanged

    def _switch_off(self, batch: Batch, job: Job) -> None:
        """Give up the least likely shortcut. If another one was at fault, the next batch shows that."""
        runner = self._runner
        traits = runner.get_traits(job.call.arguments)
        self._next_sample_time = 0.0
        if job.padding_share:
            traits.padding.is_allowed = False
            logger.info("member '%s' gets no padded texts, because padding changes its output", runner.name)
        elif len(batch.jobs) > 1:
            traits.has_independent_rows = False
            logger.warning("member '%s' gets one call at a time, because a batch changes its output", runner.name)
        else:
            runner.uses_graphs = False
            logger.warning("member '%s' runs without CUDA graphs, because one has changed its output", runner.name)
