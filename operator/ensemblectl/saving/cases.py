"""Chooses the records and results of plain Python that are stored, for `verify` and for each new replica."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain

import numpy as np

from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.functions.results import Case
from ensemble_runtime.transforms.base import Array, Tensors, slice_rows
from ensemblectl.saving.plain import Result
from ensemblectl.saving.prober import Prober
from ensemblectl.saving.rules import RuleSetup
from ensemblectl.saving.sample import encode_sample, encode_texts
from ensemblectl.saving.signature import Signature

_MAX_BYTES = 48 * 2**20
"""Every replica downloads the file. The first record is stored whatever its size."""


@dataclass(frozen=True)
class StoredCases:
    """The cases of a results file."""

    cases: Sequence[Case]
    synthetic: range
    """The positions among them of the probes, which have one record each."""

    @property
    def records(self) -> int:
        """The number of records from `data`."""
        return sum(case.items for case in self.cases) - len(self.synthetic)

    def are_synthetic(self, records: Iterable[int]) -> bool:
        """Return whether all these positions among the records of all cases are those of probes."""
        first = sum(case.items for case in self.cases[: self.synthetic.start])
        return all(first <= record < first + len(self.synthetic) for record in records)

    def drop_synthetic(self) -> StoredCases:
        """Return only the cases from `data`."""
        return StoredCases([*self.cases[: self.synthetic.start], *self.cases[self.synthetic.stop :]], range(0))


def list_cases(signature: Signature, rule: RuleSetup | None, sample_runs: int, prober: Prober) -> StoredCases:
    """Return as many cases as the file may hold.

    The probes with missing values follow the first run, because a replica checks only the first cases.
    """
    first = list(_make_cases(signature, rule, 0))
    probes: list[Case] = []
    for run in range(sample_runs, signature.verified_runs):
        probes += prober.attempt(list, _make_cases(signature, rule, run)) or []
    others = chain.from_iterable(_make_cases(signature, rule, run) for run in range(1, sample_runs))

    cases: list[Case] = []
    size = 0
    for case in chain(first, probes, others):
        size += sum(values.nbytes for values in (*case.inputs.values(), *case.results.values()))
        if cases and size > _MAX_BYTES:
            break
        cases.append(case)
    return StoredCases(cases, range(len(cases))[len(first) : len(first) + len(probes)])


def _make_cases(signature: Signature, rule: RuleSetup | None, index: int) -> Iterator[Case]:
    run = signature.runs[index]
    record = signature.layout.record
    count = len(run.sample.records)
    combined = None if rule is None else rule.compute_results(signature.members, run.outputs)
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
