"""Conformance check for transforms. Plug-in authors call `check_transform` from a test of their own."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.comparators import are_values_close
from ensemble_runtime.config import Combination, Member, ModelSource, Serving, TensorSpec
from ensemble_runtime.config.transforms.spec import TransformFile, TransformSpec, check_transforms, keeps_outputs
from ensemble_runtime.programs.transforms.base import Tensors, take_row
from ensemble_runtime.programs.transforms.chain import Chain, ItemRun, Row
from ensemble_runtime.programs.transforms.examples import make_example_item, make_row_outputs
from ensemble_runtime.programs.transforms.registry import ChainSpec, fetch_transform_files, load_chain

_MAX_ROWS = 10_000
_MEMBER = Member(name="member", model=ModelSource(uri="file:///member", format="Unread"))


def check_transform(
    name: str,
    inputs: Sequence[TensorSpec],
    outputs: Sequence[TensorSpec],
    *,
    options: Mapping[str, Any] | None = None,
    files: Mapping[str, Path] | None = None,
    items: Sequence[Tensors] = (),
) -> None:
    """Check that a registered transform splits and merges items as the server expects. No member is needed.

    Args:
        name: The transform's `type` in a manifest.
        inputs: The inputs of its parts.
        outputs: The outputs of its parts, for which the check makes up values.
        options: Its `options`, spelled as in a manifest.
        files: Its files by role. They are trusted to run code.
        items: Two or more small, different items. The default is `make_example`, or else synthetic values.

    Raises:
        AssertionError: The transform violates the `Transform` or `Split` contract.
        EnsembleError: It cannot be loaded, fails, or returns tensors that do not match its signature.
    """
    sources = {role: TransformFile(uri=path.absolute().as_uri()) for role, path in (files or {}).items()}
    spec = TransformSpec(
        type=name, options=dict(options or {}), files=sources or None, allow_pickle=True, allow_code=True
    )
    ensemble = ChainSpec((spec,), inputs, outputs, (_MEMBER,), Combination(), Serving())
    errors = list(check_transforms(ensemble))
    assert not errors, f"a manifest with this transform is rejected: {errors}"
    with tempfile.TemporaryDirectory() as cache:
        chain = load_chain(ensemble, fetch_transform_files(ensemble, Path(cache)))
        items = items or _make_items(chain)
        traces = [_check_item(chain, item, seed) for seed, item in enumerate(items)]
        _check_interleaving(chain, items, traces)
        if keeps_outputs(ensemble):
            _check_kept_outputs(traces[0])
        if chain.is_batched:
            _check_batch(chain, items, traces)


@dataclass(frozen=True)
class _Trace:
    """The rows of one item, their outputs, and its result."""

    rows: list[Tensors]
    outputs: list[Tensors]
    result: Tensors


def _make_items(chain: Chain) -> list[Tensors]:
    items = [item for seed in range(2) if (item := make_example_item(chain, seed)) is not None]
    assert items, "an input is a file; implement `make_example`, or pass `items`"
    return items


def _copy(tensors: Tensors) -> Tensors:
    return {name: np.array(values) for name, values in tensors.items()}


def _is_close(actual: Tensors, expected: Tensors) -> bool:
    tolerance = tolerances.TRANSFORM_CONFORMANCE
    return all(are_values_close(values, actual[name], tolerance) for name, values in expected.items())


def _complete(chain: Chain, run: ItemRun, seed: int, *, in_reverse: bool = False) -> _Trace:
    """Give each row of an item synthetic outputs, which depend only on the seed and the row's position."""
    random = np.random.default_rng(seed)
    rows: list[Tensors] = []
    all_outputs: list[Tensors] = []
    while run.has_rows():
        pending: list[tuple[Row, Tensors]] = []
        while run.has_rows():
            (row,) = run.take_rows(1)
            rows.append(_copy(row.inputs))
            assert len(rows) <= _MAX_ROWS, f"an item has more than {_MAX_ROWS} parts"
            all_outputs.append(make_row_outputs(chain, row.inputs, random))
            pending.append((row, all_outputs[-1]))
        for row, outputs in reversed(pending) if in_reverse else pending:
            given = _copy(outputs)
            run.add(row.origin, given)
            assert _is_close(given, outputs), "the transform modifies the outputs that it receives"
    assert run.result is not None
    assert len(rows) <= run.expected_rows, f"`count` is {run.expected_rows}, but there are {len(rows)} parts"
    return _Trace(rows, all_outputs, _copy(run.result))


def _start(chain: Chain, item: Tensors) -> ItemRun:
    return chain.start(item, [spec.name for spec in chain.signature.outputs])


def _check_item(chain: Chain, item: Tensors, seed: int) -> _Trace:
    given = _copy(item)
    trace = _complete(chain, _start(chain, given), seed)
    assert _is_close(given, item), "the transform modifies its item"
    reversed_trace = _complete(chain, _start(chain, _copy(item)), seed, in_reverse=True)
    assert _is_close(reversed_trace.result, trace.result), "the result depends on the order in which outputs are added"
    return trace


def _check_interleaving(chain: Chain, items: Sequence[Tensors], traces: Sequence[_Trace]) -> None:
    """Start all items before any is completed, as a server does."""
    runs = [_start(chain, _copy(item)) for item in items]
    for run in runs:
        run.has_rows()
    for seed, (run, alone) in enumerate(zip(runs, traces, strict=True)):
        together = _complete(chain, run, seed)
        has_same_rows = len(together.rows) == len(alone.rows) and all(map(_is_close, together.rows, alone.rows))
        is_independent = has_same_rows and _is_close(together.result, alone.result)
        assert is_independent, "an item depends on the others in flight; keep its state and buffers in the Split"


def _check_kept_outputs(trace: _Trace) -> None:
    is_kept = len(trace.outputs) == 1 and trace.result.keys() == trace.outputs[0].keys()
    is_kept = is_kept and _is_close(trace.result, trace.outputs[0])
    assert is_kept, "`keeps_outputs` is set, but the result is not the outputs of a single part"


def _stack(tensors: Sequence[Tensors]) -> Tensors:
    return {name: np.stack([each[name] for each in tensors]) for name in tensors[0]}


def _check_batch(chain: Chain, items: Sequence[Tensors], traces: Sequence[_Trace]) -> None:
    steps = chain.list_step_inputs(_stack(items))
    rows = steps[-1]
    results = chain.postprocess(_stack([trace.outputs[0] for trace in traces]), steps)
    for position, alone in enumerate(traces):
        has_same_row = _is_close(take_row(rows, position), alone.rows[0])
        has_same_result = _is_close(take_row(results, position), alone.result)
        assert has_same_row and has_same_result, f"item {position} gives a different result alone than in a batch"
