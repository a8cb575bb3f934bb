"""Joins the calls of several workers into one batch, and divides its outputs among them."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any

from ensemble_runtime.models.modules.runner import ModuleRunner
from ensemble_runtime.models.modules.tokens import measure_length, pad_tokens
from ensemble_runtime.models.modules.trees import Tree, allocate_like

_MIN_FILL = 0.75
"""A batch that would fill less of its power of two leaves the rows beyond the previous one to the next batch."""
_SMALL_BATCH_ROWS = 8


@dataclass(eq=False)
class Call:
    """Equal arguments for some members."""

    members: tuple[str, ...]
    arguments: Tree
    runs_alone: bool = False
    """Whether it may have broken a GPU before, so that no other call must be in flight beside it."""
    owner: Any = None
    """The executor only carries it."""
    results: dict[str, Tree | Exception] = field(default_factory=dict)
    """By member. The call is complete once each has one."""


class Job:
    """A call for those of its members that allow the same batches."""

    def __init__(self, call: Call, runners: Sequence[ModuleRunner], max_rows: int, padded_length: int) -> None:
        """`max_rows` is 0 if the call shares no batch."""
        self.call = call
        self.runners = runners
        self.max_rows = max_rows
        self.rows = call.arguments.count_rows()
        self.length = measure_length(call.arguments)
        self.padding_share = 1 - self.length / padded_length if padded_length else 0.0
        self.arguments = pad_tokens(call.arguments, padded_length) if self.padding_share else call.arguments
        row_shapes = [(tensor.dtype, tensor.shape[1:]) for tensor in self.arguments.tensors]
        self.row_key: Hashable = (self.arguments.skeleton, *row_shapes)
        """Equal for the jobs whose rows can be joined."""


def select_jobs(waiting: Sequence[Job]) -> list[Job]:
    """Return the oldest job, and those that share its batch."""
    first = waiting[0]
    jobs = [first]
    rows = first.rows
    for job in waiting[1:]:
        is_alike = job.row_key == first.row_key and job.runners == first.runners
        if is_alike and rows + job.rows <= min(job.max_rows, first.max_rows):
            jobs.append(job)
            rows += job.rows

    size = round_rows(rows, first.max_rows)
    if size > _SMALL_BATCH_ROWS and rows < _MIN_FILL * size:
        while len(jobs) > 1 and rows > size // 2:
            rows -= jobs.pop().rows
    return jobs


def round_rows(rows: int, max_rows: int) -> int:
    """Return the size of a batch. Only a few sizes occur, so that each can have a graph."""
    return max(rows, min(max_rows, 1 << (rows - 1).bit_length()))


@dataclass(eq=False)
class Batch:
    """Jobs that have started together."""

    jobs: Sequence[Job]
    started_ns: int
    arguments: Tree | None = None
    """They stay allocated while the modules' streams read them."""
    outputs: dict[str, Tree | Exception] = field(default_factory=dict)
    """By member. Their tensors are valid once all `events` have completed."""
    replayed: set[str] = field(default_factory=set)
    """The members that have replayed a graph."""
    events: list[Any] = field(default_factory=list)

    @property
    def rows(self) -> int:
        """The rows of its calls, without those that only fill it up."""
        return sum(max(1, job.rows) for job in self.jobs)

    def collate(self, device: Any) -> Tree:
        """Return the arguments of all jobs as one tree. Those of a single job stay on their devices."""
        first = self.jobs[0]
        if len(self.jobs) == 1:
            return first.arguments
        size = round_rows(self.rows, first.max_rows)
        tensors = []
        for position, example in enumerate(first.arguments.tensors):
            staged = allocate_like(example, self.rows, pin_memory=device.type == "cuda" and example.is_cpu)
            for job, rows in zip(self.jobs, self._list_slices(), strict=True):
                staged[rows].copy_(job.arguments.tensors[position])
            joined = allocate_like(example, size, device=device)
            joined[: self.rows].copy_(staged, non_blocking=True)
            if size > self.rows:  # a real row has only valid indices
                joined[self.rows :].copy_(joined[:1])
            tensors.append(joined)
        return first.arguments.with_tensors(tensors)

    def split(self, output: Tree) -> list[Tree]:
        """Return the part of an output that belongs to each job."""
        if len(self.jobs) == 1:
            return [output]
        return [output.with_tensors(tensor[rows] for tensor in output.tensors) for rows in self._list_slices()]

    def _list_slices(self) -> list[slice]:
        slices = []
        start = 0
        for job in self.jobs:
            slices.append(slice(start, start + job.rows))
            start += job.rows
        return slices
