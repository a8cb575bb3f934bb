"""Runs `predict` through the server's router and tensors, and stores each call as a batch of a request.

The traces have the calls as the user's code made them. A member gets them as rows of tensors, which could change a
dtype or a type on the way. So a plan counts only if the function still returns the same.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence

from ensemble_runtime.checks.requests import RowBatch, StoredRequest
from ensemble_runtime.config.transforms.base import ItemSpec, format_member_output
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.functions.pickled.member import predict_rows
from ensemble_runtime.programs.functions.predict.router import RecordCalls, Router
from ensemble_runtime.programs.functions.predict.routes import list_routes
from ensemble_runtime.programs.functions.structures import pad_rows
from ensemble_runtime.programs.functions.tensors.rows import RowCodec
from ensemble_runtime.programs.transforms.base import Tensors, slice_rows
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.programs.transforms.validation import conform_tensors
from ensemble_runtime.programs.transforms.worker_interface import MemberCall, Members, Place
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.cases import StoredCases, encode_output, limit_cases, stack_results
from ensemblectl.saving.observing.predict.ensemble import PredictEnsemble
from ensemblectl.saving.observing.results import compute_results, have_same_results
from ensemblectl.saving.observing.tracing import ProgramTrace, TracedCall
from ensemblectl.saving.reading.plain_results import Result
from ensemblectl.saving.reading.sample import encode_sample
from ensemblectl.saving.running.equality import is_same_output
from ensemblectl.saving.running.plain import EnsembleRun, Flat
from ensemblectl.saving.tensors.signature import SavedSignature


def record_cases(
    plain: PredictEnsemble, signature: SavedSignature, runs: Sequence[EnsembleRun], traces: Sequence[ProgramTrace]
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
    cases = limit_cases([record(first)], list(_record_probes(plain, signature)), map(record, others))
    return cases, recorder.original_calls


class _CaseRecorder(Members):
    """Computes the members' outputs with the user's models, from the rows that the members will get."""

    def __init__(self, plain: PredictEnsemble, signature: SavedSignature) -> None:
        self.original_calls = Counter[str]()
        """By member, the calls that have not fit it."""
        self._plain = plain
        self._signature = signature
        specs = list(map(ItemSpec.from_tensor, signature.inputs))
        routes = list_routes(signature.layout, RowCodec(signature.layout, specs, signature.layout.output_classes))
        assert signature.layout.predict is not None
        unexported = {name for name, module in signature.layout.predict.modules.items() if not module.is_exported}
        routes = [route for route in routes if route.call.model in plain.program.models.keys() - unexported]
        has_all_routes = len(routes) == len(signature.layout.members)
        self._has_routes = bool(routes)
        self._router = Router(plain.program.models, routes, plain.program.states, has_all_routes=has_all_routes)
        self._batches: list[RowBatch] = []
        self._latest_member = ""
        self._is_computing = False
        """A project has no copy of a tabular model, so the router also sees the calls that compute a member."""
        example = conform_tensors("save", slice_rows(signature.rows[0], 0, 1), specs, 1)
        self._example = RowBatch(example, self._predict(MemberCall(example)))
        """A stored row has the inputs and the outputs of all members, so this one fills in those of the others."""

    def record_case(self, run: EnsembleRun) -> tuple[StoredRequest, list[Result]]:
        """Return the request for the record and the results of a run, and the results that a server would compute."""
        self._batches = []
        with self._router.install(), self._router.activate(RecordCalls(self)):
            served = compute_results(self._plain, self._plain.program.call, run.sample)
        return self._build_request(run), served

    def repeat_calls(self, run: EnsembleRun, calls: Sequence[TracedCall]) -> tuple[StoredRequest, list[Flat]]:
        """Like `record_case`, but run only the recorded calls of the record, and return their outputs."""
        self._batches = []
        with self._router.install(), self._router.activate(RecordCalls(self)):
            served = list(map(self._plain.program.repeat_call, calls))
        return self._build_request(run), served

    def _build_request(self, run: EnsembleRun) -> StoredRequest:
        if not self._has_routes:  # a replica checks only the requests that have rows
            self._batches.append(self._example)
        inputs = encode_sample(self._signature.layout.record, run.sample)
        return StoredRequest(inputs, stack_results(run.results, self._signature.results or ()), self._batches)

    def choose_place(self, member: str, size: Hashable) -> Place:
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
                outputs[format_member_output(name, layout.member)] = encode_output(values, specs[name])
        return outputs


def _fill(tensors: Tensors, example: Tensors) -> Tensors:
    count = count_rows(tensors)
    return {name: tensors[name] if name in tensors else pad_rows(row, count) for name, row in example.items()}


def _record_case(recorder: _CaseRecorder, run: EnsembleRun) -> StoredRequest:
    try:
        request, served = recorder.record_case(run)
    except SaveError as error:
        raise SaveError(f"with the outputs of members, {error}") from error
    if not have_same_results(run.results, served):
        raise SaveError("its result changes when the arguments and outputs of its models are sent as tensors")
    return request


def _repeat_calls(recorder: _CaseRecorder, run: EnsembleRun, trace: ProgramTrace) -> StoredRequest:
    try:
        request, outputs = recorder.repeat_calls(run, trace.calls)
    except Exception as error:  # the user's models may raise anything
        raise SaveError(f"a recorded call of a model fails with {summarize_error(error)}") from error
    if not all(map(is_same_output, [call.output for call in trace.calls], outputs)):
        raise SaveError("the output of a model changes when its arguments and outputs are sent as tensors")
    return request


def _record_probes(plain: PredictEnsemble, signature: SavedSignature) -> Iterator[StoredRequest]:
    """Yield the requests that fit the members. Any other would make each replica run an own method at its start."""
    recorder = _CaseRecorder(plain, signature)
    for run in signature.runs[: signature.verified_runs]:
        if run.sample.positions:  # it is a record of `data`
            continue
        recorder.original_calls.clear()
        request = plain.prober.attempt(_record_case, recorder, run)
        if request is not None and not recorder.original_calls:
            yield request
