"""Turns the runs of plain Python into the stored requests, with which `verify` and each new replica check every step.

A request holds its records, the rows and the outputs of the members, and its results. A composed program calls each
member once, so its runs have all that. A `predict` may call them in any order; see `predict.routed_runs`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

import numpy as np

from ensemble_runtime.checks.requests import RowBatch, StoredRequest
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.transforms.base import ItemSpec, format_member_output
from ensemble_runtime.programs.functions.results.conversion import encode_json_results, is_whole_result
from ensemble_runtime.programs.functions.structures import pad_rows
from ensemble_runtime.programs.functions.tensors.values import encode_leaves
from ensemble_runtime.programs.transforms.base import Array, Tensors, slice_rows
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.programs.transforms.validation import conform_tensors
from ensemblectl.saving.reading.plain_results import Result
from ensemblectl.saving.reading.sample import encode_sample, encode_texts
from ensemblectl.saving.running.plain import EnsembleRun, PlainEnsemble
from ensemblectl.saving.tensors.rules import RuleSetup
from ensemblectl.saving.tensors.signature import SavedSignature

if TYPE_CHECKING:
    pass


_MAX_BYTES = 48 * 2**20
"""Every replica downloads the file. The first record is stored whatever its size."""
_MAX_STEP_BYTES = 24 * 2**20
"""Later requests are stored without their rows, which can be a hundred times as large as a photo."""
_MAX_FIRST_BYTES = 2**28


@dataclass(frozen=True)
class StoredCases:
    """The requests of a samples file."""

    cases: Sequence[StoredRequest]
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


def list_cases(
    plain: PlainEnsemble, signature: SavedSignature, rule: RuleSetup | None, sample_runs: int
) -> StoredCases:
    """Return as many cases as the file may hold.

    The probes with missing values follow the first run, because a replica checks only the first cases.
    """
    make_cases = partial(_make_cases, plain, signature, rule)
    first = list(make_cases(0))
    probes: list[StoredRequest] = []
    for run in range(sample_runs, signature.verified_runs):
        probes += plain.prober.attempt(list, make_cases(run)) or []
    others = chain.from_iterable(map(make_cases, range(1, sample_runs)))
    return limit_cases(first, probes, others)


def limit_cases(
    first: Sequence[StoredRequest], probes: Sequence[StoredRequest], others: Iterable[StoredRequest]
) -> StoredCases:
    """Return as many of these requests as the file may hold, in this order."""
    cases: list[StoredRequest] = []
    size = 0
    for whole in chain(first, probes, others):
        limit = _MAX_STEP_BYTES if cases else _MAX_FIRST_BYTES
        case = whole if size + whole.size <= limit else replace(whole, batches=())
        size += case.size
        if cases and size > _MAX_BYTES:
            break
        cases.append(case)
    return StoredCases(cases, range(len(cases))[len(first) : len(first) + len(probes)])


def _make_cases(
    plain: PlainEnsemble, signature: SavedSignature, rule: RuleSetup | None, index: int
) -> Iterator[StoredRequest]:
    """Yield one request for a run, or one for each record if a server calls the functions with single records."""
    run = signature.runs[index]
    count = len(run.sample.records)
    if signature.is_batched or count == 1:
        yield _make_case(signature, rule, run, signature.rows[index])
        return
    may_be_padded = not all(spec.fixed for spec in signature.inputs)
    for record in range(count):
        if may_be_padded:
            alone = plain.run(run.sample.take([record]))
            yield _make_case(signature, rule, alone, _encode_rows(signature, alone))
        else:
            yield _make_case(signature, rule, _take_record(run, record), slice_rows(signature.rows[index], record, 1))


def _take_record(run: EnsembleRun, record: int) -> EnsembleRun:
    outputs = {name: flat.take_rows([record]) for name, flat in run.outputs.items()}
    return EnsembleRun(run.sample.take([record]), (), outputs, run.results[record : record + 1])


def _encode_rows(signature: SavedSignature, run: EnsembleRun) -> Tensors:
    rows: dict[str, Array] = {}
    for function, flat in zip(signature.layout.functions, run.arguments, strict=True):
        rows |= encode_leaves(function.arguments, flat.leaves)
    return rows


def _make_case(signature: SavedSignature, rule: RuleSetup | None, run: EnsembleRun, rows: Tensors) -> StoredRequest:
    inputs = encode_sample(signature.layout.record, run.sample)
    rows = conform_tensors("save", rows, map(ItemSpec.from_tensor, signature.inputs), count_rows(rows))
    results = stack_results(run.results, signature.results or ())
    if rule is None:
        own_outputs = _name_own_outputs(signature, run)
        outputs = {name: pad_rows(values, count_rows(rows)) for name, values in own_outputs.items()}
    else:
        combined = rule.compute_results(signature.members, run.outputs)
        outputs = {**combined, **_name_rule_inputs(signature, rule, run)}
        results = results or combined
    return StoredRequest(inputs, results, [RowBatch(rows, outputs)])


def _name_own_outputs(signature: SavedSignature, run: EnsembleRun) -> Tensors:
    specs = {spec.name: spec for spec in signature.outputs}
    outputs = {}
    for member in signature.layout.members:
        for name, leaf in zip(member.output.tensors, run.outputs[member.name].leaves, strict=True):
            values = leaf[np.newaxis] if member.wraps_output else leaf
            outputs[format_member_output(name, member.member)] = encode_output(values, specs[name])
    return outputs


def encode_output(values: Array, spec: TensorSpec) -> Array:
    """Return an output of a model as its member does."""
    return encode_texts(values) if spec.text else values.astype(spec.numpy)


def _name_rule_inputs(signature: SavedSignature, rule: RuleSetup, run: EnsembleRun) -> Tensors:
    outputs = {}
    for spec, stacked in zip(rule.outputs, rule.convert_outputs(signature.members, run.outputs), strict=True):
        for member, values in zip(signature.members, stacked, strict=True):
            outputs[format_member_output(spec.name, member.model.member)] = values
    return outputs


def stack_results(results: Sequence[Result], specs: Sequence[ItemSpec]) -> Tensors:
    """Return the results of some records as the outputs of a request."""
    tensors = {}
    for spec in specs:
        if spec.is_json:
            values = [result.whole if is_whole_result(specs) else result.parts[spec.name] for result in results]
            tensors[spec.name] = encode_json_results(values).astype(np.bytes_)
        else:
            tensors[spec.name] = encode_texts(np.stack([_convert(result[spec.name], spec) for result in results]))
    return tensors


def _convert(values: Array, spec: ItemSpec) -> Array:
    """Return a result as the server does, which gives an empty list the other axes too."""
    if not values.size and values.ndim != len(spec.shape):
        values = np.zeros([max(size, 0) for size in spec.shape])
    return values.astype(object if spec.text else spec.numpy)
