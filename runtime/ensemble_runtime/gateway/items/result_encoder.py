"""Encodes the results of saved functions. On the JSON routes, a client also gets those that no tensor holds."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, cast

import orjson

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.dispatch.port import Lease, Outcome
from ensemble_runtime.dispatch.transforms.leases import ItemLease
from ensemble_runtime.gateway.items.encoder import ItemEncoder
from ensemble_runtime.gateway.protocol import v1
from ensemble_runtime.gateway.protocol.parser import InferRequest, RequestedOutput
from ensemble_runtime.gateway.protocol.shared_memory import SharedMemoryRegistry
from ensemble_runtime.gateway.response import Response
from ensemble_runtime.transforms.base import Tensors, take_row
from ensemble_runtime.transforms.chain import count_rows
from ensemble_runtime.transforms.records import WHOLE_RESULT, WholeResult, join_whole_result
from ensemble_runtime.util.wire_elements import measure_elements

_MAX_INLINE_BYTES = 2**12


class ResultEncoder(ItemEncoder):
    """Encodes the responses of the transform Functions, if that has a last function."""

    def __init__(self, config: RuntimeConfig, regions: SharedMemoryRegistry, revision: str | None) -> None:
        super().__init__(config, regions, revision)
        functions = find_functions_options(config)
        self._names_only_output = functions is not None and functions.named_results and len(self._specs) == 1
        self._has_converted_outputs = bool(self._media_types) or any(self._is_bf16)

    def can_return_whole_results(self, request: InferRequest) -> bool:
        """Return whether a request asks for the results as JSON, and for nothing that is derived from tensors."""
        if request.v1_key is None or len(request.outputs) != len(self._specs):
            return False
        return all(choice.name == spec.name for choice, spec in zip(request.outputs, self._specs, strict=True))

    def encode_plain(self, request: InferRequest, lease: Lease) -> Response | None:
        """See `ResponseEncoder.encode_plain`."""
        items = cast(ItemLease, lease)
        if request.rows == 1 and items.accepts_whole_results and not request.hint:
            result = self._dump_record(request, items)
            if result is not None:
                return self._build_plain_response(request, b"[%b]" % result)
        return None if self._joins_results(request, lease) else super().encode_plain(request, lease)

    def _dump_record(self, request: InferRequest, lease: ItemLease) -> bytes | None:
        """Return the JSON of a request's only result, or None if it is large or needs a conversion."""
        is_columnar = request.v1_key != "predictions"
        (batch,) = lease.list_result_batches()
        if is_columnar or WHOLE_RESULT in batch or self._has_converted_outputs:
            return None
        values = {}
        for choice in request.outputs:
            rows = batch[choice.name]
            if choice.is_flattened or choice.label or measure_elements(rows) > _MAX_INLINE_BYTES:
                return None
            if choice.name in self._json_outputs:
                values[choice.name] = orjson.Fragment(bytes(rows[0]))
            else:
                values[choice.name] = orjson.Fragment(v1.dump_rows(rows)[1:-1])
        has_names = len(values) > 1 or self._names_only_output
        return orjson.dumps(values if has_names else values.popitem()[1])

    def needs_thread(self, request: InferRequest, lease: Lease) -> bool:
        """See `ResponseEncoder.needs_thread`."""
        if self._joins_results(request, lease) and request.rows > 1:
            return True
        return not _has_whole_results(lease) and super().needs_thread(request, lease)

    def _joins_results(self, request: InferRequest, lease: Lease) -> bool:
        """Return whether the response differs from that of any other ensemble with these outputs."""
        return _has_whole_results(lease) or (self._names_only_output and self.can_return_whole_results(request))

    def _read_v1_outputs(self, request: InferRequest, outcome: Outcome, lease: Lease) -> dict[str, v1.Rows]:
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
