"""Serves the requests for explanations, from their admission to their responses.

One explanation costs thousands of predictions, so a few could crowd out all other clients. A gateway therefore admits a
limited number of requests, and explains their records one at a time. The response has the protocol of the request:
KServe's V1 explanations, or the tensors of V2.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from time import monotonic
from typing import Any

import numpy as np
import orjson
from numpy.typing import NDArray

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.server.dispatch.port import InferenceOutcome, Lease, OutcomeKind, Pipeline
from ensemble_runtime.server.explanations.permutations import Attribution, Background, Walks
from ensemble_runtime.server.gateway.errors import FailureReason, RequestError, bad_request, unavailable
from ensemble_runtime.server.gateway.explain.runner import RowRunner, RowsFailedError
from ensemble_runtime.server.gateway.protocol.encoder import outcome_error
from ensemble_runtime.server.gateway.protocol.packing import view_elements
from ensemble_runtime.server.gateway.protocol.parameters import ExplainedOutput
from ensemble_runtime.server.gateway.protocol.parser import InferRequest
from ensemble_runtime.server.gateway.response import Response, json_response
from ensemble_runtime.server.gateway.service import InferenceService
from ensemble_runtime.util.wire_elements import encode_texts

Array = NDArray[Any]

MAX_REQUEST_ROWS = 2**18
"""The limit on the rows that the records of one request can become."""
MAX_REQUESTS = 16
"""The limit on the requests that a gateway explains or holds back."""
_QUIET_SECONDS = 10.0
"""For this long after a prediction, further ones are expected."""

logger = logging.getLogger(__name__)

_NUMBERS = ("prediction", "base_value", "values", "standard_errors")
"""The attributes of an `Attribution`, which are also the names in a response."""


class Explainer:
    """The explanations of one gateway. It implements `service.ExplanationService`."""

    def __init__(self, service: InferenceService, background: Background) -> None:
        self._service = service
        self._background = background
        self._specs = service.config.request_signature.inputs
        self._max_records = max(1, MAX_REQUEST_ROWS // background.max_rows_per_record)
        self._runner = RowRunner(service.pipeline, self._specs, self._try_lease)
        self._requests = Counter[RowRunner]()
        """The number of unfinished requests that use each version."""
        self._turn = asyncio.Lock()
        """The oldest request finishes first. If requests took turns, an overload would let all of them time out."""
        self._contenders = 0
        """The number of requests that hold the lock or wait for it."""
        self._record_seconds = 0.0
        """The mean time for a record of the latest request."""
        self._predicted_rows = 0
        self._shared_until = -math.inf

    def has_earlier_requests(self, current: Pipeline[Lease]) -> bool:
        """Return whether a request will submit further rows to an earlier version."""
        return any(runner.pipeline is not current for runner in +self._requests)

    def start(self, request: InferRequest, lease: Lease, seconds: float) -> asyncio.Task[Response]:
        """Copy a request's records from its lease, and explain them with the current version within a timeout.

        Raises:
            RequestError: 413 if the request has too many records, and 503 if too many requests wait.
        """
        if request.rows > self._max_records:
            message = f"got {request.rows} records to explain, expected at most {self._max_records}"
            raise RequestError(413, f"{message}; send several requests")
        if self._requests.total() >= MAX_REQUESTS:
            raise unavailable(f"{MAX_REQUESTS} requests wait for explanations; try again later")
        inputs = []
        for index, spec in enumerate(self._specs):
            inputs.append(view_elements(lease.input(index), spec.numpy).reshape(request.rows, -1).copy())

        service = self._service
        if self._runner.pipeline is not service.pipeline:
            self._runner = RowRunner(service.pipeline, self._specs, self._try_lease)
        runner = self._runner
        self._requests[runner] += 1
        task = asyncio.create_task(self._respond(request, inputs, runner, service.revision, seconds))
        task.add_done_callback(lambda _: self._count_end(runner))
        return task

    def _count_end(self, runner: RowRunner) -> None:
        self._requests -= Counter([runner])

    def _try_lease(self, request: InferRequest) -> Lease | None:
        return None if self._service.queue.entries else self._service.try_lease(request)

    async def _respond(
        self, request: InferRequest, inputs: Sequence[Array], runner: RowRunner, revision: str | None, seconds: float
    ) -> Response:
        records = []
        deadline = monotonic() + seconds
        self._contenders += 1
        try:
            async with asyncio.timeout(seconds), self._turn:
                started = monotonic()
                self._check_time_left(request, deadline - started)
                for row in range(request.rows):
                    record = [values[row : row + 1] for values in inputs]
                    records.append(await self._explain(request, row, record, runner))
                    self._record_seconds = (monotonic() - started) / len(records)
        except TimeoutError:
            message = f"timed out after {len(records)} of {request.rows} explanations"
            remedy = "send fewer records, or raise serving.timeoutMs"
            raise RequestError(504, f"{message}; {remedy}", FailureReason.TIMED_OUT) from None
        finally:
            self._contenders -= 1
        return _encode_explanations(request, records, self._background.columns, runner.pipeline.config, revision)

    def _check_time_left(self, request: InferRequest, seconds: float) -> None:
        """Raise a TimeoutError if a request would use up the time of those behind it, only to time out itself."""
        others_wait = self._contenders > 1
        if others_wait and request.rows * self._record_seconds > seconds:
            raise TimeoutError

    async def _explain(
        self, request: InferRequest, row: int, record: list[Array], runner: RowRunner
    ) -> ExplainedRecord:
        output = request.explained
        assert output is not None
        try:
            (prediction,) = await runner.predict(record, output, is_shared=self._is_shared(request))
        except RowsFailedError as failure:
            error = outcome_error(failure.outcome)
            message = f"record {row}: {error.message}"
            cause = error.cause and f"record {row}: {error.cause}"
            raise RequestError(error.status, message, error.reason, error.retry_after, cause=cause) from None
        element = int(prediction.argmax()) if output.element is None else output.element

        walks = Walks(self._background, record)
        results = np.empty(walks.rows)
        start = 0
        while start < walks.rows:
            is_shared = self._is_shared(request)
            stop = start + runner.count_chunk_rows(is_shared=is_shared)
            try:
                values = await runner.predict(walks.build_rows(start, stop), output, is_shared=is_shared)
            except RowsFailedError as failure:
                raise _hide_cause(failure.outcome, row) from None
            results[start:stop] = values[:, element]
            start = stop
        _check_finite(np.append(results, prediction[element]), output, row)
        return ExplainedRecord(element, walks.attribute(float(prediction[element]), results))

    def _is_shared(self, request: InferRequest) -> bool:
        """Return whether the next chunk has to give way to predictions."""
        if request.options.priority:
            return False
        now = monotonic()
        predicted_rows = self._service.counters.rows
        if predicted_rows != self._predicted_rows:
            self._predicted_rows = predicted_rows
            self._shared_until = now + _QUIET_SECONDS
        return now < self._shared_until


def _hide_cause(outcome: InferenceOutcome, row: int) -> RequestError:
    """Return the error for rows with values of the background. A model's own message may quote those values."""
    error = outcome_error(outcome)
    if outcome.verdict in (OutcomeKind.INTERRUPTED, OutcomeKind.TIMED_OUT) and not outcome.missing:
        return error
    logger.warning("cannot explain a record: %s", error.cause or error.message)
    message = f"record {row}: the ensemble failed on a mix of its values and the background's; see the server log"
    return RequestError(error.status, message, error.reason)


def _check_finite(results: Array, output: ExplainedOutput, row: int) -> None:
    if not np.isfinite(results).all():
        raise bad_request(
            f"record {row}: output '{output.spec.name}' is not finite for it, or for a mix of its values and the "
            "background's; fill in the missing values of both"
        )


@dataclass(frozen=True, slots=True)
class ExplainedRecord:
    """The explanation of one record."""

    element: int
    """The position of the explained class in its output."""
    attribution: Attribution


def _encode_explanations(
    request: InferRequest,
    records: Sequence[ExplainedRecord],
    columns: Sequence[str],
    config: RuntimeConfig,
    revision: str | None,
) -> Response:
    """Return the response in the protocol of the request."""
    output = request.explained
    assert output is not None
    parameters = {name: value for name, value in (("hint", request.hint), ("revision", revision)) if value}
    document: dict[str, Any] = {"id": request.id} if request.id else {}
    if request.v1_key is None:
        document |= {"model_name": config.model_name, "model_version": config.version}
        document["parameters"] = parameters | {"output": output.spec.name}
        return _encode_tensors(document, records, output, is_binary=any(choice.binary for choice in request.outputs))
    document["explanations"] = [_describe_record(record, columns, output) for record in records]
    if parameters:
        document["parameters"] = parameters
    return json_response(orjson.dumps(document))


def _describe_record(record: ExplainedRecord, columns: Sequence[str], output: ExplainedOutput) -> dict[str, Any]:
    attribution = record.attribution
    document: dict[str, Any] = {"output": output.spec.name}
    if output.classes:
        document["class"] = output.classes[record.element]
    return document | {
        "prediction": attribution.prediction,
        "base_value": attribution.base_value,
        "values": dict(zip(columns, attribution.values.tolist(), strict=True)),
        "standard_errors": dict(zip(columns, attribution.standard_errors.tolist(), strict=True)),
    }


def _encode_tensors(
    document: dict[str, Any], records: Sequence[ExplainedRecord], output: ExplainedOutput, *, is_binary: bool
) -> Response:
    entries: list[dict[str, Any]] = []
    tensors = []
    for name in _NUMBERS:
        values = np.array([getattr(record.attribution, name) for record in records], "<f8")
        entries.append({"name": name, "datatype": "FP64", "shape": values.shape, "data": values.ravel()})
        tensors.append(values.tobytes())
    if output.classes:
        classes = [output.classes[record.element] for record in records]
        entries.append({"name": "class", "datatype": "BYTES", "shape": [len(classes)], "data": classes})
        tensors.append(encode_texts(name.encode() for name in classes))

    document["outputs"] = entries
    if not is_binary:
        return json_response(orjson.dumps(document, option=orjson.OPT_SERIALIZE_NUMPY))
    for entry, tensor in zip(entries, tensors, strict=True):
        del entry["data"]
        entry["parameters"] = {"binary_data_size": len(tensor)}
    header = orjson.dumps(document)
    return Response(200, (header, *tensors), len(header))
