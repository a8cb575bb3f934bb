"""Chooses the records and results of plain Python that are stored, for `verify` and for each new replica."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.functions.results import Case
from ensemble_runtime.transforms.base import Array, Tensors, slice_rows
from ensemblectl.saving.plain import Result
from ensemblectl.saving.rules import RuleSetup
from ensemblectl.saving.sample import encode_sample, encode_texts
from ensemblectl.saving.signature import Signature

_MAX_BYTES = 48 * 2**20
"""Every replica downloads the file. The first record is stored whatever its size."""


def list_cases(signature: Signature, rule: RuleSetup | None, sample_runs: int) -> tuple[list[Case], int]:
    """Return the cases, and the number of the sample's records among them.

    The probes with missing values follow the first run, because a replica checks only the first cases.
    """
    order = [0, *range(sample_runs, signature.verified_runs), *range(1, sample_runs)]
    cases: list[Case] = []
    records = 0
    size = 0
    for run in order:
        for case in _make_cases(signature, rule, run):
            size += sum(values.nbytes for values in (*case.inputs.values(), *case.results.values()))
            if cases and size > _MAX_BYTES:
                return cases, records
            cases.append(case)
            records += case.items if run < sample_runs else 0
    return cases, records


def _make_cases(signature: Signature, rule: RuleSetup | None, index: int) -> Iterator[Case]:
    run = signature.runs[index]
    record = signature.layout.record
    count = len(run.sample.records)
    combined = None if rule is None else rule.compute_results(signature.members, index)
    size = count if signature.is_batched else 1
    for first in range(0, count, size):
        inputs = encode_sample(record, run.sample.take(range(first, first + size)))
        if combined is None:
            yield Case(inputs, _stack_results(run.results[first : first + size], signature.results or ()))
        else:
            yield Case(inputs, slice_rows(combined, first, size))


def _stack_results(results: Sequence[Result], specs: Sequence[ItemSpec]) -> Tensors:
    return {
        spec.name: encode_texts(np.stack([_convert(result[spec.name], spec) for result in results])) for spec in specs
    }


def _convert(values: Array, spec: ItemSpec) -> Array:
    """Return a result as the server does, which gives an empty list the other axes too."""
    if not values.size and values.ndim != len(spec.shape):
        values = np.zeros([max(size, 0) for size in spec.shape])
    return values.astype(object if spec.text else spec.numpy)
