"""Sends JSON records to saved functions. No request is repeated once its function may have run."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from http import HTTPStatus
from typing import Any
from urllib.parse import quote

import numpy as np

from ensemble_runtime.data.tables.columns import list_json_columns
from ensemble_runtime.data.tables.json_values import JsonValueError, dump_record
from ensemble_runtime.data.tables.sent_records import TENSOR_RESULTS_PARAMETER
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.http_response import RawResponse
from ensemblectl.clients.gateway.connection import connect, run_concurrently
from ensemblectl.clients.gateway.inference import (
    CONNECTIONS,
    ITEM_NUMBER,
    InferenceResult,
    decode_response,
    format_request_start,
    limit_request,
    mark_json_outputs,
    send_with_retries,
    split_by_size,
)
from ensemblectl.clients.gateway.record_results import JsonResults, join_results, name_result
from ensemblectl.clients.gateway.server import ServedModel, format_http_error
from ensemblectl.clients.gateway.unknown_categories import read_unknown_categories
from ensemblectl.errors import ServerRefusedError

_MAX_BODY_BYTES = 2**20
"""A larger body may exceed the server's limits on its numbers of values."""

Outcome = InferenceResult | ServerRefusedError


class UnsendableRecordError(DataError):
    """A value of a record has no JSON form."""

    def __init__(self, position: int, reason: str) -> None:
        super().__init__(f"record {position}: {reason}")
        self.reason = reason


def dump_records(records: Sequence[Any], server: ServedModel) -> list[str]:
    """Return the JSON of each record.

    Raises:
        UnsendableRecordError: A value has no JSON form.
    """
    decimal_keys = set(list_json_columns(server.inputs))
    texts: list[str] = []
    try:
        for record in records:
            texts.append(dump_record(record, decimal_keys))
    except JsonValueError as error:
        raise UnsendableRecordError(len(texts), str(error)) from error
    return texts


class RecordClient:
    """Encodes the requests to a model that `takes_records`, and decodes their responses."""

    def __init__(self, server: ServedModel, parameters: Mapping[str, object], *, writes_json: bool = False) -> None:
        """With `writes_json`, a function's results are requested as JSON, in which they keep their own types."""
        server.check_parameters(parameters)
        self._server = server
        self._parameters = {name: value for name, value in parameters.items() if value is not False}
        self._is_json = writes_json and server.record_results == "function" and not self._parameters
        if not self._is_json:
            self._parameters |= {TENSOR_RESULTS_PARAMETER: True, "binary_data_output": True}
        self._start = format_request_start(server, f"/v1/models/{quote(server.model)}:predict")
        self._body_end = _format_body_end(self._parameters)
        self._json_outputs = server.json_outputs

    def predict(
        self,
        records: Sequence[Any],
        rows_per_request: int,
        row_ids: Sequence[str] = (),
        *,
        on_progress: Callable[[float, int], None],
    ) -> InferenceResult:
        """Return the outputs of all records; see `inference.predict` and `join_results`.

        Raises:
            EnsembleError: There is no record, one has no JSON form, or a request has failed.
        """
        if not records:
            raise DataError("data: got no rows, expected at least one")
        texts = dump_records(records, self._server)
        parts = self.split(texts, limit_request(self._server, rows_per_request, CONNECTIONS)[0])
        results: dict[int, InferenceResult] = {}
        done = 0

        def keep_result(part: slice, outcome: Outcome) -> None:
            nonlocal done
            if isinstance(outcome, ServerRefusedError):
                message = ITEM_NUMBER.sub(lambda number: str(part.start + int(number[0])), str(outcome))
                raise ServerRefusedError(message, outcome.status)
            results[part.start] = outcome
            done += part.stop - part.start
            on_progress(done, len(texts))

        self.send(texts, parts, CONNECTIONS, keep_result, row_ids)
        return join_results([results[part.start] for part in parts], {} if self._is_json else self._server.outputs)

    def split(self, texts: Sequence[str], max_rows: int) -> list[slice]:
        """Return the records of each request."""
        is_padded = self._server.has_varying_results and not self._is_json
        max_rows = 1 if is_padded else min(max_rows, self._server.max_rows)
        max_bytes = min(_MAX_BODY_BYTES, limit_request(self._server, max_rows, 1)[1])
        sizes = np.fromiter(map(len, texts), np.int64, len(texts)) + len(",")
        return list(split_by_size(sizes, max_rows, max_bytes))

    def send(
        self,
        texts: Sequence[str],
        parts: Sequence[slice],
        connections: int,
        on_outcome: Callable[[slice, Outcome], None],
        row_ids: Sequence[str] = (),
    ) -> None:
        """Send a request for each part, and pass on its result or its error, in any order.

        Raises:
            EnsembleError: The connection was lost, or the server has remained overloaded.
        """
        waiting = iter(parts)

        async def send_requests() -> None:
            with closing(await connect(self._server.base)) as connection:
                for part in waiting:
                    request = self._encode_request(texts[part], row_ids[part])
                    outcome: Outcome | None = self._check_size(request)
                    if outcome is None:
                        outcome = self._decode_response(await send_with_retries(connection, request, self._server))
                    on_outcome(part, outcome)

        asyncio.run(run_concurrently(send_requests() for _ in parts[:connections]))

    def _encode_request(self, texts: Sequence[str], row_ids: Sequence[str]) -> bytes:
        end = _format_body_end({**self._parameters, "row_ids": json.dumps(row_ids)}) if row_ids else self._body_end
        body = '{"instances":[' + ",".join(texts) + end
        return f"{self._start}Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()

    def _check_size(self, request: bytes) -> ServerRefusedError | None:
        """Reject what the server would, since it closes the connection before such an upload has ended."""
        limit = self._server.max_body_bytes
        if limit is None or len(request) <= limit:
            return None
        message = f"a record has {len(request):,} bytes, and a request may have {limit:,}; raise `serving.maxBodyMib`"
        return ServerRefusedError(message, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)

    def _decode_response(self, response: RawResponse) -> Outcome:
        if response.status != HTTPStatus.OK:
            return ServerRefusedError(format_http_error(response.status, response.body), response.status)
        if response.header_length is not None:
            return mark_json_outputs(decode_response(response.body, response.header_length), self._json_outputs)
        try:
            document = json.loads(response.body)
            rows = [name_result(result, self._server) for result in document["predictions"]]
        except (ValueError, LookupError, TypeError) as error:
            raise ServerRefusedError(f"the response has no predictions: {error!r}") from error
        parameters = document.get("parameters", {})
        return JsonResults({}, parameters, read_unknown_categories(parameters), rows)


def _format_body_end(parameters: Mapping[str, object]) -> str:
    """Without parameters, the gateway does not open the body."""
    return f'],"parameters":{json.dumps(parameters)}}}' if parameters else "]}"
