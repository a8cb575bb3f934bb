"""Passes the JSON requests to saved record functions on without opening them; see `tables.sent_requests`.

The gateway reads only what it needs before a worker does: the server's own parameters, and the ID for a prediction
log. Tensors, CSV and explanations have no types or keys of their own, so they are parsed as for any ensemble.
"""

from __future__ import annotations

from typing import Any

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.data.tables.column_values import spell_id
from ensemble_runtime.data.tables.sent_records import TENSOR_RESULTS_PARAMETER
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.gateway.items.parser import ItemParser
from ensemble_runtime.server.gateway.protocol.layouts import BodyFormat
from ensemble_runtime.server.gateway.protocol.parameters import EXPLAIN_PARAMETER, ROW_IDS_PARAMETER
from ensemble_runtime.server.gateway.protocol.parser import InferRequest

_PARAMETERS_KEY = b'"parameters"'
_RESULTS_KEY = "predictions"


class RecordParser(ItemParser):
    """Validates the requests to saved record functions."""

    def __init__(self, config: RuntimeConfig, max_rows: int) -> None:
        super().__init__(config, max_rows)
        self._needs_ids = config.serving.prediction_log is not None

    def parse_v1(self, raw: bytes | memoryview, body_format: BodyFormat = BodyFormat.V1) -> InferRequest:
        """See `RequestParser.parse_v1`. MLflow's `params` belong to the functions."""
        if body_format is BodyFormat.EXPLAIN:
            return super().parse_v1(raw, body_format)
        body = bytes(raw)
        request = InferRequest(1, (), body=body)
        parameters = None
        request_id = None
        if self._needs_ids or _PARAMETERS_KEY in body:
            document = self._read_document(body, None)
            parameters = document.get("parameters")
            request_id = spell_id(document.get("id"))
            if isinstance(parameters, dict) and parameters.get(EXPLAIN_PARAMETER) is True:
                return super().parse_v1(raw, body_format)
            if isinstance(parameters, dict) and ROW_IDS_PARAMETER in parameters:
                request.rows = self._count_rows(document)

        is_mlflow = body_format is BodyFormat.MLFLOW
        if parameters is None:
            request.outputs, request.options = self._mlflow_choices if is_mlflow else self._default_choices
            request.v1_key = _RESULTS_KEY
        elif isinstance(parameters, dict) and parameters.get(TENSOR_RESULTS_PARAMETER) is True:
            request = self._add_parameters(request, {"parameters": parameters})
        elif is_mlflow:
            request = self._complete_mlflow(request, parameters)
        else:
            request = self._complete_v1(request, parameters, _RESULTS_KEY)
        request.has_columnar_format = not is_mlflow
        request.id = request_id
        return request

    def _count_rows(self, document: dict[str, Any]) -> int:
        key, rows = self._layouts.find_rows(document)
        if isinstance(rows, dict):
            rows = next(iter(rows.values()), None)
        if not isinstance(rows, list):
            raise bad_request(f"{key}: with `{ROW_IDS_PARAMETER}`, expected an object for each record")
        return len(rows)
