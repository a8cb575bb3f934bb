"""Encodes the results of saved functions.

The workers write the JSON themselves. If another transform follows the functions, they return tensors, and the JSON of
the results that no tensor holds.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import orjson

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.transforms.spec import find_functions_options, runs_records
from ensemble_runtime.programs.transforms.base import Tensors, take_row
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.programs.transforms.worker_interface import WHOLE_RESULT, WholeResult, join_whole_result
from ensemble_runtime.server.dispatch.port import InferenceOutcome, Lease
from ensemble_runtime.server.dispatch.transforms.leases import ItemLease
from ensemble_runtime.server.gateway.admission import LARGE_BODY_BYTES
from ensemble_runtime.server.gateway.items.encoder import ItemEncoder
from ensemble_runtime.server.gateway.protocol import v1
from ensemble_runtime.server.gateway.protocol.parser import InferRequest, RequestedOutput
from ensemble_runtime.server.gateway.protocol.shared_memory import SharedMemoryRegistry
from ensemble_runtime.server.gateway.response import Response, json_response

_MAX_INLINE_TEXT_BYTES = 2**14


class ResultEncoder(ItemEncoder):
    """Encodes the responses of the transform Functions, if that has a last function."""

    def __init__(self, config: RuntimeConfig, regions: SharedMemoryRegistry, revision: str | None) -> None:
        super().__init__(config, regions, revision)
        functions = find_functions_options(config)
        self._names_only_output = functions is not None and functions.named_results and len(self._specs) == 1
        self._runs_records = runs_records(config)
        self._latest_outputs: tuple[RequestedOutput, ...] | None = None
        self._takes_whole_results = False
        self._flattens_results = False

    def choose_result_form(self, request: InferRequest, lease: ItemLease) -> None:
        """Set the forms in which the workers may return the results of a request."""
        if request.outputs is not self._latest_outputs or request.v1_key is None:  # most requests share the default
            self._latest_outputs = request.outputs if request.v1_key is not None else ()
            self._takes_whole_results = self.can_return_whole_results(request)
            self._flattens_results = any(choice.is_flattened for choice in request.outputs)
        lease.accepts_whole_results = self._takes_whole_results
        is_json = self._takes_whole_results and request.v1_key is not None
        lease.writes_json = self._runs_records and is_json and not self._flattens_results

    def can_return_whole_results(self, request: InferRequest) -> bool:
        """Return whether a request accepts the results as JSON, and needs nothing that is derived from tensors."""
        accepts_json = request.v1_key is not None or request.body is not None
        if not accepts_json or len(request.outputs) != len(self._specs):
            return False
        return all(choice.name == spec.name for choice, spec in zip(request.outputs, self._specs, strict=True))

    def encode(self, request: InferRequest, outcome: InferenceOutcome, lease: Lease) -> Response:
        """See `ResponseEncoder.encode`, and `TENSOR_RESULTS_PARAMETER`."""
        if request.v1_key is None and _has_whole_results(lease):
            request = replace(request, v1_key="predictions")
        return super().encode(request, outcome, lease)

    def encode_plain(self, request: InferRequest, lease: Lease) -> Response | None:
        """See `ResponseEncoder.encode_plain`."""
        items = cast(ItemLease, lease)
        if items.writes_json:
            return self._join_texts(request, items)
        return None if self._joins_results(request, lease) else super().encode_plain(request, lease)

    def _join_texts(self, request: InferRequest, lease: ItemLease) -> Response | None:
        """Return the response of the row format, unless it is large or needs further parameters."""
        if len(lease.texts) > 1 or request.hint or request.v1_key != "predictions":
            return None
        texts = lease.texts[0]
        if sum(map(len, texts)) > LARGE_BODY_BYTES:
            return None
        if request.id:
            return self._build_plain_response(request, b"[%b]" % b",".join(texts))
        return json_response(b'{"predictions":[%b]%b' % (b",".join(texts), self._plain_suffix))

    def needs_thread(self, request: InferRequest, lease: Lease) -> bool:
        """See `ResponseEncoder.needs_thread`."""
        items = cast(ItemLease, lease)
        if items.writes_json:
            return sum(map(len, items.list_texts())) > _MAX_INLINE_TEXT_BYTES
        if self._joins_results(request, lease) and request.rows > 1:
            return True
        return not _has_whole_results(lease) and super().needs_thread(request, lease)

    def _joins_results(self, request: InferRequest, lease: Lease) -> bool:
        """Return whether the response differs from that of any other ensemble with these outputs."""
        return _has_whole_results(lease) or (self._names_only_output and self.can_return_whole_results(request))

    def _read_v1_outputs(self, request: InferRequest, outcome: InferenceOutcome, lease: Lease) -> dict[str, v1.Rows]:
        items = cast(ItemLease, lease)
        if items.writes_json:
            texts = items.list_texts()
            columns = _transpose_results(texts) if request.v1_key == "outputs" else None
            return columns or {"": [v1.Serialized([text]) for text in texts]}
        if not self._joins_results(request, lease):
            return super()._read_v1_outputs(request, outcome, lease)
        results: list[Any] = list(self._list_results(request, cast(ItemLease, lease)))
        if self._names_only_output:
            return {"": [v1.Serialized([join_whole_result(result)]) for result in results]}
        names = [choice.name for choice in request.outputs]
        if not all(_has_keys(result, names) for result in results):
            return {"": [v1.Serialized([_join_result(result, names)]) for result in results]}
        outputs: dict[str, v1.Rows] = {}
        for name in names:
            outputs[name] = [v1.Serialized([result[name]]) for result in results]
        return outputs

    def _list_results(self, request: InferRequest, lease: ItemLease) -> Iterator[WholeResult]:
        for batch in lease.list_result_batches():
            if WHOLE_RESULT in batch:
                yield from batch[WHOLE_RESULT]
                continue
            for row in range(count_rows(batch)):
                tensors = take_row(batch, row)
                yield {choice.name: self._dump_output(choice, tensors) for choice in request.outputs}

    def _dump_output(self, choice: RequestedOutput, tensors: Tensors) -> bytes:
        values = tensors[choice.name]
        if choice.name in self._json_outputs:
            return bytes(values.item())
        return v1.dump_array(values[-1, ...] if choice.is_flattened else values)

    def _check_v1_finite(self, choices: Iterable[RequestedOutput], lease: Lease) -> None:
        """Do nothing. The function has returned that NaN, which is null in JSON."""


def _transpose_results(texts: Sequence[bytes]) -> dict[str, v1.Rows] | None:
    """Return the results by key, or None unless all are objects with the same several keys."""
    if not all(text.startswith(b"{") for text in texts):
        return None
    # As fragments, the numbers keep their digits.
    results = [json.loads(text, parse_float=orjson.Fragment, parse_int=orjson.Fragment) for text in texts]
    names = results[0].keys()
    if len(names) < 2 or any(result.keys() != names for result in results):
        return None
    columns: dict[str, v1.Rows] = {}
    for name in names:
        columns[name] = [v1.Serialized([orjson.dumps(result[name])]) for result in results]
    return columns


def _has_whole_results(lease: Lease) -> bool:
    return cast(ItemLease, lease).has_whole_results


def _has_keys(result: WholeResult, names: list[str]) -> bool:
    return isinstance(result, Mapping) and result.keys() == set(names)


def _join_result(result: WholeResult, names: list[str]) -> bytes:
    """Return a result as JSON. As in any response, the only output has no name."""
    is_only_output = len(names) == 1 and _has_keys(result, names)
    if isinstance(result, Mapping) and is_only_output:
        return result[names[0]]
    return join_whole_result(result)
