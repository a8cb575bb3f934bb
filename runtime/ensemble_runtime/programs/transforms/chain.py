"""Composes transforms: the parts of one are the items of the next. This module does no I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import Any

import numpy as np

from ensemble_runtime.config.transforms.base import ItemSpec, is_member_output
from ensemble_runtime.programs.transforms.base import (
    WAIT,
    Array,
    BatchTransform,
    ItemTooLargeError,
    MemberPart,
    Part,
    Split,
    Tensors,
    Transform,
    TransformError,
    take_row,
)
from ensemble_runtime.programs.transforms.validation import check_row_lengths, conform_tensors, convert_errors

_END: Any = object()

Predict = Callable[..., Tensors]
"""Returns the combined outputs for a batch of rows. For the rows of a `MemberPart`, it also gets `member=NAME`."""


class _State(Enum):
    OPEN = auto()
    """It may have more parts."""
    WAITING = auto()
    """It yielded `WAIT`, and some outputs are missing."""
    EXHAUSTED = auto()
    """It has no more parts."""


@dataclass(slots=True, eq=False)
class _Node:
    """One item of one transform."""

    depth: int
    split: Split
    parts: Iterator[Part]
    origin: Origin | None
    """The part that this item is; None for the request's item."""
    state: _State = _State.OPEN
    issued: int = 0
    added: int = 0
    member_outputs: dict[str, Array] = field(default_factory=dict)
    """If its transform keeps the outputs: those of single members, which bypass the transform."""

    @property
    def share(self) -> float:
        """Its fraction of the work of the request's item."""
        return 1.0 if self.origin is None else self.origin.share


@dataclass(frozen=True, slots=True)
class Origin:
    """The place to which the outputs of a part return."""

    node: _Node
    index: int
    member: str | None
    """The only member that predicts the part; None for all."""
    share: float


@dataclass(frozen=True, slots=True)
class Row:
    """A part of the last transform."""

    inputs: Tensors
    origin: Origin

    @property
    def batch_key(self) -> tuple[str | None, tuple[tuple[int, ...], ...]]:
        """The member and the input shapes. Rows with equal keys can be predicted together."""
        return self.origin.member, tuple(values.shape for values in self.inputs.values())


class Chain:
    """The transforms of an ensemble, from the request to the members.

    Its methods, and those of `ItemRun`, raise `InvalidItemError` and `TransformError` for the faults of transforms.
    """

    def __init__(self, transforms: Sequence[Transform[Any]]) -> None:
        self.transforms = tuple(transforms)
        self.signature = transforms[0].context.items
        """The request signature."""
        self.row_signature = transforms[-1].context.parts
        self._batch_transforms = [transform for transform in transforms if isinstance(transform, BatchTransform)]
        self.is_batched = len(self._batch_transforms) == len(transforms)
        """Whether `preprocess` and `postprocess` may be used."""
        self.reads_members = any(transform.options.reads_members for transform in transforms)
        """Whether the outputs of every row must include each member's own."""
        self.keeps_outputs = [transform.options.keeps_outputs(transform.context.parts) for transform in transforms]
        """For each transform, the result of `TransformOptions.keeps_outputs`."""

    def estimate_memory(self, item: Tensors, wanted: frozenset[str]) -> int:
        """Return the peak bytes of an item, which are within the first transform's memory budget."""
        transform = self.transforms[0]
        with convert_errors(_name(transform), is_reading_item=True):
            needed = int(transform.estimate_memory(item, wanted))
        budget = transform.options.memory_budget_bytes
        # The transform should have raised an error with its own remedy. This item would wait forever.
        if needed > budget:
            raise ItemTooLargeError(f"the item needs {needed:,} bytes, expected at most {budget:,}; send a smaller one")
        return needed

    def start(self, item: Tensors, wanted: Collection[str] | None = None) -> ItemRun:
        """Split an item. `wanted` names the outputs of its result; by default those without `on_request`."""
        return ItemRun(self, item, self.signature.default_outputs if wanted is None else frozenset(wanted))

    def run(
        self,
        item: Tensors,
        predict: Predict,
        wanted: Collection[str] | None = None,
        *,
        batch_size: int = 8,
        on_progress: Callable[[float], None] | None = None,
    ) -> Tensors:
        """Return the result of one item, computed in this process. `on_progress` receives fractions up to 1."""
        run = self.start(item, wanted)
        while rows := run.take_rows(batch_size):
            inputs = {name: np.stack([row.inputs[name] for row in rows]) for name in rows[0].inputs}
            member = rows[0].origin.member
            outputs = predict(inputs) if member is None else predict(inputs, member=member)
            for position, row in enumerate(rows):
                run.add(row.origin, take_row(outputs, position))
            if on_progress is not None:
                on_progress(run.progress)
        assert run.result is not None
        return run.result

    def preprocess(self, inputs: Tensors) -> Tensors:
        """Return the rows for a batch of items, if the chain `is_batched`."""
        return self.list_step_inputs(inputs)[-1]

    def list_step_inputs(self, inputs: Tensors) -> list[Tensors]:
        """Return the inputs of each transform for a batch of items, followed by the rows; see `preprocess`."""
        rows = count_rows(inputs)
        steps = [inputs]
        for transform in self._batch_transforms:
            name = _name(transform)
            with convert_errors(name, is_reading_item=True):
                parts = transform.preprocess(steps[-1])
            steps.append(conform_tensors(name, parts, transform.context.parts.inputs, rows))
        check_row_lengths(steps[-1], self.row_signature.inputs)
        return steps

    def postprocess(self, outputs: Tensors, steps: Sequence[Tensors] = ()) -> Tensors:
        """Return the results for the outputs of a batch of rows. `steps` is the result of `list_step_inputs`."""
        rows = count_rows(outputs)
        for depth, transform in reversed(list(enumerate(self._batch_transforms))):
            name = _name(transform)
            bypassing = _select_member_outputs(outputs) if depth and self.keeps_outputs[depth] else {}
            with convert_errors(name):
                results = transform.merge(steps[depth], outputs) if steps else transform.postprocess(outputs)
            outputs = {**conform_tensors(name, results, self._list_batch_specs(depth, results), rows), **bypassing}
        return outputs

    def _list_batch_specs(self, depth: int, results: Tensors) -> list[ItemSpec]:
        """Return the outputs of a batched transform, with those that it has computed for single members."""
        transform = self.transforms[depth]
        specs = {spec.name: spec for spec in transform.context.items.outputs}
        if not self.keeps_outputs[depth] and transform.options.returns_members(transform.context.parts):
            for name in filter(is_member_output, results):
                specs[name] = specs[name.partition("@")[0]].model_copy(update={"name": name})
        return list(specs.values())


class ItemRun:
    """One item on its way through a chain. Alternate `take_rows` and `add` until there is a `result`.

    Parts are created depth first, so only the splits that have rows in flight are in memory.
    """

    def __init__(self, chain: Chain, item: Tensors, wanted: frozenset[str]) -> None:
        self.result: Tensors | None = None
        self.progress = 0.0
        """The fraction of the rows whose outputs have been added."""
        self._chain = chain
        self._wanted = [wanted]
        """By depth: the outputs to compute."""
        for depth, transform in enumerate(chain.transforms):
            own = self._select_own_outputs(depth)
            self._wanted.append(transform.select_part_outputs(own) | (self._wanted[depth] - own))
        self.needs_members = any(map(is_member_output, self._wanted[-1]))
        """Whether the outputs of its rows must include each member's own."""
        self._counts = [1] * len(chain.transforms)
        self._open: list[_Node] = []
        self._next_row: Row | None = None
        self._split(0, item, None)

    @property
    def expected_rows(self) -> int:
        """An estimate of the item's rows, from the splits so far."""
        return math.prod(self._counts)

    def take_rows(self, limit: int) -> list[Row]:
        """Return up to `limit` rows with one `batch_key`. None are left until the next `add`, or ever, if it is empty.

        This may complete the `result`.
        """
        rows: list[Row] = []
        while len(rows) < limit and self.has_rows():
            assert self._next_row is not None
            if rows and self._next_row.batch_key != rows[0].batch_key:
                break
            rows.append(self._next_row)
            self._next_row = None
        return rows

    def has_rows(self) -> bool:
        """Create the next row if that is possible now, and return whether it is. This may complete the `result`."""
        while self._next_row is None and self._open:
            self._advance(self._open[-1])
        return self._next_row is not None

    def add(self, origin: Origin, outputs: Tensors) -> None:
        """Merge the outputs of a row."""
        self.progress = min(1.0, self.progress + origin.share)
        self._add_outputs(origin, outputs)

    def read_outputs(self, origin: Origin, views: Tensors) -> Callable[[], None]:
        """Begin an `add` of outputs whose memory is valid only during this call, and return the rest of it.

        The rest may take long, because it may finish the item. Run it before the next `take_rows`.
        """
        if not origin.node.split.borrows_outputs:
            copies = {name: values.copy() for name, values in views.items()}
            return partial(self.add, origin, copies)
        self.progress = min(1.0, self.progress + origin.share)
        self._pass_to_split(origin, views)
        return partial(self._count_added, origin.node)

    def _select_own_outputs(self, depth: int) -> frozenset[str]:
        """Return the outputs that a transform computes, as opposed to those that bypass it."""
        wanted = self._wanted[depth]
        if not self._chain.keeps_outputs[depth]:
            return wanted
        return frozenset(name for name in wanted if not is_member_output(name))

    def _split(self, depth: int, item: Tensors, origin: Origin | None) -> None:
        transform = self._chain.transforms[depth]
        with convert_errors(_name(transform), is_reading_item=True):
            split = transform.split(item, self._select_own_outputs(depth))
            self._counts[depth] = max(self._counts[depth], int(split.count))
            self._open.append(_Node(depth, split, iter(split.parts()), origin))

    def _advance(self, node: _Node) -> None:
        """Process the next part of the innermost open node."""
        with convert_errors(_name(self._chain.transforms[node.depth]), is_reading_item=True):
            part = next(node.parts, _END)
        if part is WAIT or part is _END:
            node.state = _State.WAITING if part is WAIT else _State.EXHAUSTED
            self._open.pop()
            self._settle(node)
        else:
            self._issue(node, part)

    def _issue(self, node: _Node, part: Tensors | MemberPart) -> None:
        transform = self._chain.transforms[node.depth]
        signature = transform.context.parts
        member = None
        if isinstance(part, MemberPart):
            signature = self._chain.row_signature
            member = part.member
            part = part.inputs
            if member not in transform.context.members:
                raise TransformError(f"transform {_name(transform)}: no combined member is named '{member}'")
        inputs = conform_tensors(_name(transform), part, signature.inputs)
        origin = Origin(node, node.issued, member, node.share / max(1, node.split.count))
        node.issued += 1
        if member is None and node.depth + 1 < len(self._chain.transforms):
            self._split(node.depth + 1, inputs, origin)
            return
        check_row_lengths(inputs, self._chain.row_signature.inputs)
        self._next_row = Row(inputs, origin)

    def _add_outputs(self, origin: Origin, outputs: Tensors) -> None:
        self._pass_to_split(origin, outputs)
        self._count_added(origin.node)

    def _pass_to_split(self, origin: Origin, outputs: Tensors) -> None:
        node = origin.node
        if self.needs_members and self._chain.keeps_outputs[node.depth]:
            node.member_outputs = {name: values.copy() for name, values in _select_member_outputs(outputs).items()}
        with convert_errors(_name(self._chain.transforms[node.depth])):
            node.split.add(origin.index, outputs)

    def _count_added(self, node: _Node) -> None:
        node.added += 1
        self._settle(node)

    def _settle(self, node: _Node) -> None:
        """Resume or finish a node that has the outputs of all its parts so far."""
        if node.added < node.issued or node.state is _State.OPEN:
            return
        if node.state is _State.WAITING:
            node.state = _State.OPEN
            self._open.append(node)
            return
        self._finish(node)
        # The result is freed by now, unless the parent has kept it. It may be as large as all else that the item needs.
        if node.origin is not None:
            self._settle(node.origin.node)

    def _finish(self, node: _Node) -> None:
        """Add the result of a node to its parent, or make it the item's result."""
        transform = self._chain.transforms[node.depth]
        with convert_errors(_name(transform)):
            result = node.split.finish()
        if node.member_outputs:
            result = {**result, **node.member_outputs}
        result = conform_tensors(_name(transform), result, self._list_result_specs(node.depth, result))
        if node.origin is None:
            self.result = result
            self.progress = 1.0
            return
        skipped = 1 - node.issued / max(1, node.split.count)
        self.progress = min(1.0, self.progress + node.share * max(0.0, skipped))
        parent = node.origin.node
        self._pass_to_split(node.origin, result)
        parent.added += 1

    def _list_result_specs(self, depth: int, result: Tensors) -> list[ItemSpec]:
        """Return the wanted outputs of a transform. A member that missed a quorum's deadline has none."""
        wanted = self._wanted[depth]
        declared = {spec.name: spec for spec in self._chain.transforms[depth].context.items.outputs}
        specs = [spec for name, spec in declared.items() if name in wanted]
        for name in wanted:
            if is_member_output(name) and name in result:
                # A member's embedding may be narrower than the combined one.
                changes = {"name": name, "shape": (-1,) * np.ndim(result[name])}
                specs.append(declared[name.partition("@")[0]].model_copy(update=changes))
        return specs


def _select_member_outputs(outputs: Tensors) -> dict[str, Array]:
    return {name: values for name, values in outputs.items() if is_member_output(name)}


def count_rows(batch: Tensors) -> int:
    """Return the length of the batch axis."""
    return len(next(iter(batch.values())))


def _name(transform: Transform[Any]) -> str:
    return type(transform).__name__


def unpad_texts(tensors: Tensors, specs: Sequence[ItemSpec]) -> Tensors:
    """Return inputs from NumPy files, which cannot hold objects, as a transform receives them."""
    unpadded = {spec.name: tensors[spec.name].astype(object) for spec in specs if spec.is_unpadded}
    return {**tensors, **unpadded}
