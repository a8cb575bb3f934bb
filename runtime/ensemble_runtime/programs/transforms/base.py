"""The `Transform` extension point.

A transform splits an **item**, such as a photo, into **parts**, such as tiles, and merges their outputs into the item's
result. Each part is an item of the next transform, and the parts of the last one are the rows that the members see.

Items, parts and outputs are dicts of arrays by tensor name, without a batch axis. A file is a one-dimensional uint8
array of its bytes. Text has the dtype ``S``, or is an array of `bytes` objects if its spec `is_unpadded`. A transform
must not modify the arrays that it receives, but may keep them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Any, Generic, TypeVar

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Combination
from ensemble_runtime.config.transforms.base import ItemSignature, TransformOptions, format_member_output
from ensemble_runtime.config.transforms.spec import Transformable
from ensemble_runtime.errors import EnsembleError

Array = NDArray[Any]
Tensors = Mapping[str, Array]
OptionsT = TypeVar("OptionsT", bound=TransformOptions)


class InvalidItemError(EnsembleError):
    """An item cannot be processed, and its request gets a 400. The message states the cause and the remedy."""

    exit_code = 65
    logs_traceback = False


class ItemTooLargeError(InvalidItemError):
    """An item exceeds a stated limit, and its request gets a 413."""


class TransformError(EnsembleError):
    """A transform failed for a reason other than its item, or broke its contract. The request gets a 500."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TransformContext:
    """What a transform knows about its place in the ensemble."""

    items: ItemSignature
    """The inputs that it receives, and the outputs that it returns."""
    parts: ItemSignature
    """The inputs that it produces, and the outputs that it merges."""
    files: Mapping[str, Path] = field(default_factory=dict)
    """Its files by role. Their digests and opt-ins have been checked."""
    find_samples: Callable[[], Path] | None = None
    """Returns the file of the ensemble's `verification`, if this process has it."""
    combination: Combination = field(default_factory=Combination)
    """How the members' outputs for a row are combined."""
    members: tuple[str, ...] = ()
    """The names of the members that are combined, if `TransformOptions.names_members` is set."""
    threads: int = 1
    """The number of cores that it may use."""
    example_shape: tuple[int, ...] | None = None
    """For `Transform.make_example`: the manifest's `objective.itemShape`, such as a photo's height and width."""
    ensemble: Transformable | None = None
    """The ensemble at the time of loading. An in-place update may change its members and weights afterwards."""
    device: str = "cpu"
    """The torch device of its process. Only the workers of a saved `predict` with GPU code get "cuda"."""


@dataclass(frozen=True, slots=True)
class MemberPart:
    """A row that skips the later transforms, and that only one member predicts.

    Its outputs are that member's own, as in ``output@member``, without derived ones such as labels.
    `member` is a name from `TransformContext.members`, so the transform's options must set `names_members`.
    """

    inputs: Tensors
    member: str


class Barrier(Enum):
    """The type of `WAIT`."""

    WAIT = "wait"


WAIT = Barrier.WAIT
"""Yield this from `Split.parts` to continue only after the outputs of all earlier parts have been added."""

Part = Tensors | MemberPart | Barrier


class Split(ABC):
    """The state of one item between its split and its result. Its methods are never called concurrently."""

    count: int = 1
    """The number of parts, or an upper bound. It is used for progress and scheduling."""
    borrows_outputs: bool = False
    """Whether `add` is quick and keeps no reference to its arrays. It then gets views of the arena, and not copies."""

    @abstractmethod
    def parts(self) -> Iterator[Part]:
        """Yield the parts. They are requested as capacity allows, so create each one only when it is needed.

        Several parts may be held at once, so do not reuse the memory of one for the next.
        """

    @abstractmethod
    def add(self, index: int, outputs: Tensors) -> None:
        """Merge the outputs of the part with this index, counted from 0 without `WAIT`. Any order is possible."""

    @abstractmethod
    def finish(self) -> Tensors:
        """Return the item's result, after the outputs of all parts have been added."""


class Transform(ABC, Generic[OptionsT]):
    """Splits items into parts. One instance serves all items of a process, from several threads.

    A subclass loads its files in `__init__`, and keeps the state of an item in a `Split`.
    """

    default_example_shape: tuple[int, ...] = ()
    """If `make_example` returns a file: its size without `context.example_shape`, which the plan then states."""

    def __init__(self, options: OptionsT, context: TransformContext) -> None:
        self.options = options
        self.context = context

    @abstractmethod
    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        """Start an item.

        Args:
            item: The inputs of `context.items`.
            wanted: The names of the outputs that `Split.finish` must return. It may return others too.

        Raises:
            InvalidItemError: The item is invalid. A `ValueError` from here or from `Split.parts` counts as one too.
        """

    def estimate_memory(self, item: Tensors, wanted: frozenset[str]) -> int:
        """Return the peak bytes of an item in this and the later transforms, quickly and without decoding it.

        It is called before `split`, and only if the options have `memory_budget_bytes`.

        Raises:
            ItemTooLargeError: The item needs more than the whole budget. The message states the remedy.
            InvalidItemError: See `split`.
        """
        raise NotImplementedError

    def select_part_outputs(self, wanted: frozenset[str]) -> frozenset[str]:
        """Return the names of the outputs that `Split.add` needs, if the item's result must have those in `wanted`."""
        parts = self.context.parts
        names = [spec.name for spec in parts.outputs]
        selected = parts.default_outputs | wanted.intersection(names)
        if self.options.reads_members:
            selected |= {format_member_output(name, member) for name in names for member in self.context.members}
        return selected

    def make_example(self) -> Tensors | None:
        """Return a typical item for profiling and conformance checks, or None to use synthetic values."""
        return None


class BatchTransform(Transform[OptionsT]):
    """Turns each item into one part, for many items at once. All its arrays have a batch axis.

    If all transforms of an ensemble are batched, each method runs once for the items of all waiting requests. If it
    fails, it runs again for each request. A row must not depend on the other rows of its batch.
    """

    @abstractmethod
    def preprocess(self, inputs: Tensors) -> Tensors:
        """Return the inputs of the parts; see `Transform.split` for errors."""

    def postprocess(self, outputs: Tensors) -> Tensors:
        """Return the results of the items, given the outputs of their parts."""
        return outputs

    def merge(self, inputs: Tensors, outputs: Tensors) -> Tensors:
        """Return the results of the items. Override this in place of `postprocess` if they depend on the inputs too."""
        return self.postprocess(outputs)

    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        """Process one item as a batch."""
        inputs = add_batch_axis(item)
        part = take_row(self.preprocess(inputs), 0)
        return PostprocessedPart(part, lambda outputs: take_row(self.merge(inputs, add_batch_axis(outputs)), 0))


class OnePart(Split):
    """The split of an item into one part. Override `finish` to change `outputs`."""

    outputs: Tensors

    def __init__(self, part: Tensors) -> None:
        self._parts = [part]

    def parts(self) -> Iterator[Part]:
        """Yield the part, and keep no reference to it."""
        yield self._parts.pop()

    def add(self, index: int, outputs: Tensors) -> None:
        """Store the part's outputs."""
        self.outputs = outputs

    def finish(self) -> Tensors:
        """Return the part's outputs."""
        return self.outputs


class PostprocessedPart(OnePart):
    """The split of an item into one part, whose outputs a function turns into the item's result."""

    def __init__(self, part: Tensors, postprocess: Callable[[Tensors], Tensors]) -> None:
        super().__init__(part)
        self._postprocess = postprocess

    def finish(self) -> Tensors:
        """Return the postprocessed outputs."""
        return self._postprocess(self.outputs)


def take_row(batch: Tensors, row: int) -> dict[str, Array]:
    """Return one row of a batch as views, which are arrays even if the row is a scalar."""
    return {name: np.asarray(values)[row, ...] for name, values in batch.items()}


def slice_rows(batch: Tensors, first: int, count: int) -> Tensors:
    """Return some consecutive rows of a batch as views."""
    return {name: values[first : first + count] for name, values in batch.items()}


def add_batch_axis(tensors: Tensors) -> Tensors:
    """Return one row as a batch of views."""
    return {name: values[np.newaxis] for name, values in tensors.items()}
