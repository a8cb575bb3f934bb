"""Runs the transforms on a stored request, with the stored outputs in the place of the members. It does no I/O."""

from __future__ import annotations

import numpy as np

from ensemble_runtime.checks.requests import StoredRequest
from ensemble_runtime.config.transforms.base import format_member_output, is_member_output
from ensemble_runtime.programs.transforms.base import InvalidItemError, Tensors, TransformError, take_row
from ensemble_runtime.programs.transforms.chain import Chain, count_rows, unpad_texts
from ensemble_runtime.programs.transforms.worker_interface import RunContext, find_predict_function
from ensemble_runtime.programs.verification.known_outputs import KnownOutputs


class Replay:
    """One pass of a request through the transforms."""

    def __init__(self, chain: Chain, request: StoredRequest, *, runs_own_methods: bool = False) -> None:
        """See `KnownOutputs` for `runs_own_methods`."""
        self.members: KnownOutputs | None = None
        """For `predict`, which gets no rows as such: its calls find their outputs by their rows."""
        if find_predict_function(chain) is not None:
            calls = [(batch.inputs, batch.outputs) for batch in request.batches]
            self.members = KnownOutputs(calls, runs_own_methods=runs_own_methods)
        self._chain = chain
        self._request = request
        self._stored_outputs: list[Tensors] = []
        self.stored_rows: list[Tensors] = []
        batches = request.batches if self.members is None else ()
        for batch in batches:
            for row in range(batch.rows):
                self.stored_rows.append(take_row(batch.inputs, row))
                self._stored_outputs.append(take_row(batch.outputs, row))
        self.rows: list[Tensors] = []
        """The rows that the preprocessing has returned."""
        self.results: Tensors = {}
        """The results that the postprocessing has returned, with a batch axis."""
        self.error: str | None = None
        self.lacks_dependency = False
        """Whether `error` is about a package or a file, and therefore not about this request."""

    @property
    def has_all_rows(self) -> bool:
        """Whether the preprocessing has returned as many rows as are stored."""
        return len(self.rows) == len(self.stored_rows)

    def run(self) -> None:
        """Set `rows`, and either `results` or `error`."""
        try:
            self.results = self._compute_results()
        except (InvalidItemError, TransformError) as error:
            self.error = str(error)
            self.lacks_dependency = isinstance(error.__cause__, ImportError | OSError)
            return
        if not self.has_all_rows:
            self.error = f"got {len(self.rows)} rows, expected {len(self.stored_rows)}"

    def _compute_results(self) -> Tensors:
        chain = self._chain
        # The user's code may change its arguments in place.
        copies = {name: values.copy() for name, values in self._request.inputs.items()}
        inputs = unpad_texts(copies, chain.signature.inputs)
        if chain.is_batched:
            steps = chain.list_step_inputs(inputs)
            return chain.postprocess(self._predict(steps[-1]), steps)
        predict_function = find_predict_function(chain)
        if predict_function is None or self.members is None:
            result = chain.run(take_row(inputs, 0), self._predict, batch_size=1)
        else:
            (result,) = predict_function.run_records([take_row(inputs, 0)], RunContext(frozenset(), self.members))
        return {name: values[np.newaxis].copy() for name, values in result.items()}

    def _predict(self, inputs: Tensors, member: str | None = None) -> Tensors:
        first = len(self.rows)
        copies = {name: values.copy() for name, values in inputs.items()}  # a transform may reuse their memory
        for row in range(count_rows(copies)):
            self.rows.append(take_row(copies, row))
        if len(self.rows) > len(self.stored_rows):
            raise TransformError(f"got more than the {len(self.stored_rows)} stored rows")

        stored = self._stored_outputs[first : len(self.rows)]
        outputs = {}
        for name in stored[0]:
            outputs[name] = np.stack([row[name] for row in stored])
        return self._select_outputs(outputs, member)

    def _select_outputs(self, outputs: Tensors, member: str | None) -> Tensors:
        """Return only the outputs that a server passes to the transforms."""
        if member is not None:
            names = [spec.name for spec in self._chain.row_signature.outputs if not spec.is_derived]
            return {name: outputs[format_member_output(name, member)] for name in names}
        if self._chain.reads_members:
            return outputs
        return {name: values for name, values in outputs.items() if not is_member_output(name)}
