"""Turns the runs of plain Python into the stored requests, with which `verify` and each new replica check every step.

A request holds its records, the rows and the outputs of the members, and its results. A composed program calls each
member once, so `list_cases` takes all that from its runs. A `predict` may call them in any order, so `record_cases`
runs it through the server's own router, which also shows that tensors do not change its result.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

import numpy as np

from ensemble_runtime.checks.requests import RowBatch, StoredRequest
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.transforms.base import ItemSpec, format_member_output
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.functions.pickled.member import predict_rows
from ensemble_runtime.programs.functions.predict.router import RecordCalls, Router
from ensemble_runtime.programs.functions.predict.routes import list_routes
from ensemble_runtime.programs.functions.results.conversion import encode_json_results, is_whole_result
from ensemble_runtime.programs.functions.structures import pad_rows
from ensemble_runtime.programs.functions.tensors.rows import RowCodec
from ensemble_runtime.programs.functions.tensors.values import encode_leaves
from ensemble_runtime.programs.transforms.base import Array, Tensors, slice_rows
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.programs.transforms.validation import conform_tensors
from ensemble_runtime.programs.transforms.worker_interface import MemberCall, Members, Place
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.predict.ensemble import PredictEnsemble
from ensemblectl.saving.observing.results import compute_results, have_same_results
from ensemblectl.saving.observing.tracing import ProgramTrace, TracedCall
from ensemblectl.saving.reading.plain_results import Result
from ensemblectl.saving.reading.sample import encode_sample, encode_texts
from ensemblectl.saving.running.equality import is_same_output
from ensemblectl.saving.running.plain import Flat, PlainEnsemble, Run
from ensemblectl.saving.tensors.rules import RuleSetup
from ensemblectl.saving.tensors.signature import Signature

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


def list_cases(plain: PlainEnsemble, signature: Signature, rule: RuleSetup | None, sample_runs: int) -> StoredCases:
    """Return as many cases as the file may hold.

    The probes with missing values follow the first run, because a replica checks only the first cases.
    """
    make_cases = partial(_make_cases, plain, signature, rule)
    first = list(make_cases(0))
    probes: list[StoredRequest] = []
    for run in range(sample_runs, signature.verified_runs):
        probes += plain.prober.attempt(list, make_cases(run)) or []
    others = chain.from_iterable(map(make_cases, range(1, sample_runs)))
    return _limit_cases(first, probes, others)


def _limit_cases(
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
    plain: PlainEnsemble, signature: Signature, rule: RuleSetup | None, index: int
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


def _take_record(run: Run, record: int) -> Run:
    outputs = {name: flat.take_rows([record]) for name, flat in run.outputs.items()}
    return Run(run.sample.take([record]), (), outputs, run.results[record : record + 1])


def _encode_rows(signature: Signature, run: Run) -> Tensors:
    rows: dict[str, Array] = {}
    for function, flat in zip(signature.layout.functions, run.arguments, strict=True):
        rows |= encode_leaves(function.arguments, flat.leaves)
    return rows


def _make_case(signature: Signature, rule: RuleSetup | None, run: Run, rows: Tensors) -> StoredRequest:
    inputs = encode_sample(signature.layout.record, run.sample)
    rows = conform_tensors("save", rows, map(ItemSpec.from_tensor, signature.inputs), count_rows(rows))
    results = _stack_results(run.results, signature.results or ())
    if rule is None:
        own_outputs = _name_own_outputs(signature, run)
        outputs = {name: pad_rows(values, count_rows(rows)) for name, values in own_outputs.items()}
    else:
        combined = rule.compute_results(signature.members, run.outputs)
        outputs = {**combined, **_name_rule_inputs(signature, rule, run)}
        results = results or combined
    return StoredRequest(inputs, results, [RowBatch(rows, outputs)])


def _name_own_outputs(signature: Signature, run: Run) -> Tensors:
    specs = {spec.name: spec for spec in signature.outputs}
    outputs = {}
    for member in signature.layout.members:
        for name, leaf in zip(member.output.tensors, run.outputs[member.name].leaves, strict=True):
            values = leaf[np.newaxis] if member.wraps_output else leaf
            outputs[format_member_output(name, member.member)] = _encode_output(values, specs[name])
    return outputs


def _encode_output(values: Array, spec: TensorSpec) -> Array:
    return encode_texts(values) if spec.text else values.astype(spec.numpy)


def _name_rule_inputs(signature: Signature, rule: RuleSetup, run: Run) -> Tensors:
    outputs = {}
    for spec, stacked in zip(rule.outputs, rule.convert_outputs(signature.members, run.outputs), strict=True):
        for member, values in zip(signature.members, stacked, strict=True):
            outputs[format_member_output(spec.name, member.model.member)] = values
    return outputs


def _stack_results(results: Sequence[Result], specs: Sequence[ItemSpec]) -> Tensors:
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


def record_cases(
    plain: PredictEnsemble, signature: Signature, runs: Sequence[Run], traces: Sequence[ProgramTrace]
) -> tuple[StoredCases, Mapping[str, int]]:
    """Return the cases of a `predict`, and by member the number of calls that have not fit it.

    Raises:
        SaveError: The function fails or changes its result when its calls travel as tensors.
    """
    recorder = _CaseRecorder(plain, signature)

    def record(row: int) -> StoredRequest:
        if plain.is_sealed:
            return _repeat_calls(recorder, runs[row], traces[row])
        return _record_case(recorder, runs[row])

    # The first request is the one that is profiled, so it must have a call.
    first, *others = sorted(range(len(runs)), key=lambda row: not traces[row].calls)
    cases = _limit_cases([record(first)], list(_record_probes(plain, signature)), map(record, others))
    return cases, recorder.original_calls


class _CaseRecorder(Members):
    """Computes the members' outputs with the user's models, from the rows that the members will get."""

    def __init__(self, plain: PredictEnsemble, signature: Signature) -> None:
        self.original_calls = Counter[str]()
        """By member, the calls that have not fit it."""
        self._plain = plain
        self._signature = signature
        specs = list(map(ItemSpec.from_tensor, signature.inputs))
        routes = list_routes(signature.layout, RowCodec(signature.layout, specs, signature.layout.output_classes))
        self._router = Router(plain.program.models, routes, plain.program.states)
        self._batches: list[RowBatch] = []
        self._latest_member = ""
        self._is_computing = False
        """A project has no copy of a tabular model, so the router also sees the calls that compute a member."""
        example = conform_tensors("save", slice_rows(signature.rows[0], 0, 1), specs, 1)
        self._example = RowBatch(example, self._predict(MemberCall(example)))
        """A stored row has the inputs and the outputs of all members, so this one fills in those of the others."""

    def record_case(self, run: Run) -> tuple[StoredRequest, list[Result]]:
        """Return the request for the record and the results of a run, and the results that a server would compute."""
        self._batches = []
        with self._router.install(), self._router.activate(RecordCalls(self)):
            served = compute_results(self._plain, self._plain.program.call, run.sample)
        return self._build_request(run), served

    def repeat_calls(self, run: Run, calls: Sequence[TracedCall]) -> tuple[StoredRequest, list[Flat]]:
        """Like `record_case`, but run only the recorded calls of the record, and return their outputs."""
        self._batches = []
        with self._router.install(), self._router.activate(RecordCalls(self)):
            served = list(map(self._plain.program.repeat_call, calls))
        return self._build_request(run), served

    def _build_request(self, run: Run) -> StoredRequest:
        if not self._plain.program.models:  # a replica checks only the requests that have rows
            self._batches.append(self._example)
        inputs = encode_sample(self._signature.layout.record, run.sample)
        return StoredRequest(inputs, _stack_results(run.results, self._signature.results or ()), self._batches)

    def choose_place(self, member: str, size: int) -> Place:
        """See `Members.choose_place`."""
        if self._is_computing:
            return Place.OWN_METHOD
        self._latest_member = member
        return Place.MEMBER

    def count_original_call(self) -> None:
        """See `Members.count_original_call`."""
        self.original_calls[self._latest_member] += 1

    def predict(self, call: MemberCall) -> Tensors:
        """See `Members.predict`."""
        self._is_computing = True
        try:
            outputs = self._predict(call)
        finally:
            self._is_computing = False
        self._batches.append(RowBatch(_fill(call.rows, self._example.inputs), _fill(outputs, self._example.outputs)))
        return outputs

    def _predict(self, call: MemberCall) -> Tensors:
        specs = {spec.name: spec for spec in self._signature.outputs}
        outputs = {}
        for model, layout in zip(self._plain.definition.models, self._signature.layout.members, strict=True):
            if call.members is not None and layout.member not in call.members:
                continue
            for name, values in predict_rows(model.model, layout, call.rows).items():
                outputs[format_member_output(name, layout.member)] = _encode_output(values, specs[name])
        return outputs


def _fill(tensors: Tensors, example: Tensors) -> Tensors:
    count = count_rows(tensors)
    return {name: tensors[name] if name in tensors else pad_rows(row, count) for name, row in example.items()}


def _record_case(recorder: _CaseRecorder, run: Run) -> StoredRequest:
    try:
        request, served = recorder.record_case(run)
    except SaveError as error:
        raise SaveError(f"with the outputs of members, {error}") from error
    if not have_same_results(run.results, served):
        raise SaveError("its result changes when the arguments and outputs of its models are sent as tensors")
    return request


def _repeat_calls(recorder: _CaseRecorder, run: Run, trace: ProgramTrace) -> StoredRequest:
    try:
        request, outputs = recorder.repeat_calls(run, trace.calls)
    except Exception as error:  # the user's models may raise anything
        raise SaveError(f"a recorded call of a model fails with {summarize_error(error)}") from error
    if not all(map(is_same_output, [call.output for call in trace.calls], outputs)):
        raise SaveError("the output of a model changes when its arguments and outputs are sent as tensors")
    return request


def _record_probes(plain: PredictEnsemble, signature: Signature) -> Iterator[StoredRequest]:
    """Yield the requests that fit the members. Any other would make each replica run an own method at its start."""
    recorder = _CaseRecorder(plain, signature)
    for run in signature.runs[: signature.verified_runs]:
        if run.sample.positions:  # it is a record of `data`
            continue
        recorder.original_calls.clear()
        request = plain.prober.attempt(_record_case, recorder, run)
        if request is not None and not recorder.original_calls:
            yield request
