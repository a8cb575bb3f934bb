"""Encodes output tensors from the arena as JSON or binary responses."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import prod
from typing import Any

import numpy as np
import orjson
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, OutputKind, Predictions, RuntimeConfig, TensorSpec
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.transforms.spec import has_postprocess
from ensemble_runtime.data.tables.unknown_categories import RESPONSE_PARAMETER
from ensemble_runtime.server.dispatch.port import COMPLETE, InferenceOutcome, Lease, OutcomeKind
from ensemble_runtime.server.gateway.admission import LARGE_BODY_BYTES
from ensemble_runtime.server.gateway.errors import FailureReason, RequestError, bad_request, unavailable
from ensemble_runtime.server.gateway.protocol import v1
from ensemble_runtime.server.gateway.protocol.metadata import encode_class_names
from ensemble_runtime.server.gateway.protocol.parser import InferRequest, RequestedOutput
from ensemble_runtime.server.gateway.protocol.shared_memory import RegionSlice, SharedMemoryRegistry
from ensemble_runtime.server.gateway.response import (
    CHUNK_ELEMENTS,
    ChunkedArrayWriter,
    Response,
    ResponseTemplate,
    copy_tensor,
    join_buffers,
    json_response,
    serialize_headers,
)
from ensemble_runtime.server.shm.codes import BAD_VALUE, DIED, RAISED, REASONS
from ensemble_runtime.server.shm.unknown_categories import UnknownRows
from ensemble_runtime.util.wire_elements import (
    ENCODED_TYPES,
    encode_elements,
    encode_texts,
    round_to_bf16,
    to_json_elements,
)

_MAX_CLASSIFIED_VALUES, _MAX_CLASS_LABELS = 2**20, 2**16
"""Per-response limits of the classification extension. More would delay other requests."""
_FLOAT32 = np.dtype("<f4")
_ITEM_STATUSES = {OutcomeKind.BAD_ITEM: 400, OutcomeKind.ITEM_TOO_LARGE: 413}

EncodedOutput = tuple[dict[str, Any], bytes | memoryview | None]
"""An output's entry in the JSON, and its binary tensor if it has one."""


def top_classes(values: NDArray[Any], top_k: int, names: Sequence[str] = ()) -> list[list[str]]:
    """Return each row's `top_k` values as ``VALUE:INDEX[:NAME]``, as Triton's classification extension does.

    Raises:
        RequestError: The result would exceed the limits.
    """
    if values.size > _MAX_CLASSIFIED_VALUES or len(values) * min(top_k, values[0].size) > _MAX_CLASS_LABELS:
        raise bad_request("classification: too many classes for one response; request fewer classes or send fewer rows")
    rows = values.reshape(len(values), -1).astype(np.float64)
    indices = np.argsort(-rows, axis=1, kind="stable")[:, :top_k]
    return [
        [f"{row[i]:f}:{i}" + (f":{names[i]}" if names else "") for i in order]
        for row, order in zip(rows, indices, strict=True)
    ]


class ResponseEncoder:
    """Encodes the responses of one ensemble."""

    encoded_types = ENCODED_TYPES
    """Datatypes whose wire format differs from their arena format."""

    def __init__(
        self,
        config: RuntimeConfig,
        regions: SharedMemoryRegistry | None = None,
        revision: str | None = None,
        outputs: Sequence[TensorSpec] | None = None,
    ) -> None:
        """Prepare the responses of one version.

        Args:
            config: The ensemble.
            regions: Receives the outputs that clients request in shared memory.
            revision: The name of the version.
            outputs: What clients receive, if that is not the combined outputs of rows.
        """
        self._revision = {} if revision is None else {"revision": revision}
        self._regions = regions
        self._model = {"model_name": config.model_name, "model_version": config.version}
        self._specs = outputs or config.combined_outputs
        self._classes = tuple(map(encode_class_names, self._specs))
        self._types = tuple(np.dtype(spec.numpy) for spec in self._specs)
        self._members = tuple(member.name for member in config.members if not member.shadow)
        self._non_negative = _list_non_negative_outputs(config)
        self._is_bf16 = tuple(spec.datatype is Datatype.BF16 for spec in self._specs)
        self._max_inline_rows = min(map(_count_inline_rows, self._specs))
        """A response with this many rows in all its outputs is small, whichever outputs they are."""
        self._plain_output = _find_plain_output(self._specs)
        """The name of the first output, if orjson can serialize it straight from the arena."""
        self._plain_suffix = b',"parameters":%b}' % orjson.dumps(self._revision) if self._revision else b"}"

    def template(self, request: InferRequest, outcome: InferenceOutcome = COMPLETE) -> ResponseTemplate | None:
        """Return a template if the request and the outcome determine the whole response except its tensors."""
        choices = request.outputs
        if any(
            self._specs[c.index].datatype in self.encoded_types
            or c.name in self._non_negative
            or c.member
            or c.signal
            or c.label
            or c.top_k
            or c.region_slice
            or not c.binary
            or not self._specs[c.index].fixed
            for c in choices
        ):
            return None
        entries, sizes = [], []
        for choice in choices:
            shape = (request.rows, *self._specs[choice.index].shape)
            size = prod(shape) * self._types[choice.index].itemsize
            entries.append(self._entry(choice, shape, size))
            sizes.append((choice.index, size))
        document = self._json(request, outcome, entries)
        size = sum(size for _, size in sizes)
        cached_headers = serialize_headers(Response(200, (), len(document)), len(document) + size, True)
        return ResponseTemplate(cached_headers, document, tuple(sizes), size > LARGE_BODY_BYTES)

    def get_cascade_template(
        self, template: ResponseTemplate, request: InferRequest, outcome: InferenceOutcome
    ) -> ResponseTemplate:
        """Return the variant of `template` that lists the members that a cascade used."""
        cached = template.by_outcome.get(id(outcome))
        if cached is None:
            cached = self.template(request, outcome)
            assert cached is not None  # the same request produced `template`
            template.by_outcome[id(outcome)] = cached
        return cached

    def encode(self, request: InferRequest, outcome: InferenceOutcome, lease: Lease) -> Response:
        """Encode a response, copying the outputs out of the arena.

        Raises:
            RequestError: The request failed, or its result cannot be encoded.
        """
        if not outcome.answered:
            raise outcome_error(outcome)
        if request.v1_key is not None:
            return self._encode_v1(request.v1_key, request, outcome, lease)
        return self._encode_outputs(request, outcome, lease)

    def encode_plain(self, request: InferRequest, lease: Lease) -> Response | None:
        """Return the response to a complete V1 request for one small numeric output. Any other needs `encode`."""
        if request.v1_key is None or request.hint or request.rows > self._max_inline_rows:
            return None
        if self._plain_output is None or len(request.outputs) != 1 or request.outputs[0].name != self._plain_output:
            return None
        rows = lease.output(0)
        if request.outputs[0].is_flattened:
            rows = np.asarray(rows)[:, -1]  # the results of items are a list
        values = orjson.dumps(np.ascontiguousarray(rows, self._types[0]), option=orjson.OPT_SERIALIZE_NUMPY)
        if values.find(b"null") >= 0:  # NaN is an error
            return None
        return self._build_plain_response(request, values)

    def _build_plain_response(self, request: InferRequest, values: bytes) -> Response:
        assert request.v1_key is not None
        if request.id:
            values += b',"id":%b' % orjson.dumps(request.id)
        return json_response(b'{"%b":%b%b' % (request.v1_key.encode(), values, self._plain_suffix))

    def needs_thread(self, request: InferRequest, lease: Lease) -> bool:
        """Return whether encoding would block the event loop, which is mostly the case for large JSON."""
        if request.rows * len(request.outputs) <= self._max_inline_rows:
            return False
        outputs = [lease.output(index) for index in range(len(self._specs))]
        read = [choice for choice in request.outputs if choice.top_k or choice.label or not choice.binary]
        numbers = sum(request.rows if choice.signal else outputs[choice.index].size for choice in read)
        size = sum(outputs[choice.index].nbytes for choice in request.outputs if not choice.signal)
        has_many_objects = request.v1_key is not None and request.rows * (len(read) - 1) > v1.MAX_INLINE_OBJECTS
        return numbers > CHUNK_ELEMENTS or size > LARGE_BODY_BYTES or has_many_objects

    def _encode_v1(self, key: str, request: InferRequest, outcome: InferenceOutcome, lease: Lease) -> Response:
        outputs = self._read_v1_outputs(request, outcome, lease)
        extra: dict[str, Any] = {"id": request.id} if request.id else {}
        if parameters := self._parameters(request, outcome):
            extra["parameters"] = parameters
        parts = v1.encode_predictions(key, outputs, extra)
        body = join_buffers(parts) if sum(map(len, parts)) > LARGE_BODY_BYTES else b"".join(parts)
        may_have_nan = isinstance(body, memoryview) or body.find(b"null") >= 0
        if may_have_nan:
            self._check_v1_finite([choice for choice in request.outputs if choice.name in outputs], lease)
        return json_response(body)

    def _read_v1_outputs(self, request: InferRequest, outcome: InferenceOutcome, lease: Lease) -> dict[str, v1.Rows]:
        outputs = {}
        for choice in request.outputs:
            if choice.member not in outcome.missing:
                outputs[choice.name] = self._read_v1_output(choice, lease)
        return outputs

    def _check_v1_finite(self, choices: Iterable[RequestedOutput], lease: Lease) -> None:
        self._check_finite(choices, lease)

    def _read_v1_output(self, choice: RequestedOutput, lease: Lease) -> v1.Rows:
        values = self._read_output(choice, lease)
        if choice.is_flattened:
            values = values[:, -1]
        is_bf16 = self._is_bf16[choice.index] and choice.signal is None and choice.label is None
        return round_to_bf16(values) if is_bf16 else values

    def _encode_outputs(self, request: InferRequest, outcome: InferenceOutcome, lease: Lease) -> Response:
        entries: list[dict[str, Any]] = []
        tensors: list[bytes | memoryview] = []
        arrays = ChunkedArrayWriter()
        for choice in request.outputs:
            if choice.member in outcome.missing:
                continue
            entry, tensor = self._encode_output(choice, lease, arrays)
            entries.append(entry)
            if tensor is not None:
                tensors.append(tensor)
        document = self._json(request, outcome, entries)
        if arrays.has_null or b"null" in document:
            self._check_finite([c for c in request.outputs if c.member not in outcome.missing], lease)
        parts = arrays.parts(document)
        if len(parts) == 1 and not tensors:
            return json_response(document)
        return Response(200, (*parts, *tensors), sum(map(len, parts)) if tensors else None)

    def _encode_output(self, choice: RequestedOutput, lease: Lease, arrays: ChunkedArrayWriter) -> EncodedOutput:
        array = self._read_output(choice, lease)
        is_encoded = (
            choice.signal is None and (choice.label or self._specs[choice.index]).datatype in self.encoded_types
        )
        if choice.region_slice is not None and self._regions is not None:
            data = memoryview(encode_elements(array)) if is_encoded else array.ravel().view(np.uint8).data
            self._regions.write(choice.region_slice, data)
            return self._region_entry(choice, choice.region_slice, array, len(data)), None
        if choice.top_k:
            return self._classify(choice, array)
        if not choice.binary:
            entry = self._entry(choice, array.shape)
            entry["data"] = arrays.data(array.ravel(), to_json_elements if is_encoded else np.asarray)
            return entry, None
        tensor: bytes | memoryview
        if is_encoded:
            tensor = encode_elements(array)
        else:
            tensor = copy_tensor(array) if array.nbytes > LARGE_BODY_BYTES else array.tobytes()
        return self._entry(choice, array.shape, len(tensor)), tensor

    def _check_finite(self, choices: Iterable[RequestedOutput], lease: Lease) -> None:
        """Reject NaN and infinity in JSON outputs. A model may return NaN for a row with missing values."""
        for choice in choices:
            if choice.binary or choice.top_k or choice.region_slice or choice.signal:  # a signal may be undefined
                continue
            values = self._read_output(choice, lease)
            if values.dtype.kind == "f" and not (is_finite := np.isfinite(values)).all():
                row = np.argmin(is_finite.reshape(len(is_finite), -1).all(1))
                raise bad_request(
                    f"output '{choice.name}' is NaN for row {row} because the input has missing values; fill them in "
                    "or request binary output"
                )

    def _read_output(self, choice: RequestedOutput, lease: Lease) -> NDArray[Any]:
        if choice.signal is not None:
            return np.ascontiguousarray(lease.disagreement()[choice.signal], _FLOAT32)
        if choice.label is not None:
            return choice.label.derive(lease.output(choice.index))
        if choice.member is not None:
            values = lease.member_output(choice.member, choice.index)
        else:
            values = lease.output(choice.index)
            if self._non_negative:
                self._check_defined(choice, values)
        return np.ascontiguousarray(values, self._types[choice.index])

    def _check_defined(self, choice: RequestedOutput, values: NDArray[Any]) -> None:
        """Reject a combined output whose rule is undefined for the members' values."""
        if choice.name in self._non_negative and np.isnan(values).any():
            problem = "GeometricMean requires non-negative values, but a member returned a negative one"
            message = f"output '{choice.name}': {problem}"
            raise RequestError(500, message, FailureReason.MEMBER_FAILED, cause=message)

    def _region_entry(
        self, choice: RequestedOutput, region: RegionSlice, array: NDArray[Any], size: int
    ) -> dict[str, Any]:
        entry = self._entry(choice, array.shape)
        entry["parameters"] = entry.get("parameters", {}) | {
            "shared_memory_region": region.region,
            "shared_memory_byte_size": size,
            "shared_memory_offset": region.offset,
        }
        return entry

    def _classify(self, choice: RequestedOutput, values: NDArray[Any]) -> EncodedOutput:
        spec = self._specs[choice.index]
        names = () if spec.kind is OutputKind.DETECTION else spec.classes
        texts = top_classes(values, choice.top_k, names if values[0].size == len(names) else ())
        entry = {"name": choice.name, "shape": (len(texts), len(texts[0])), "datatype": "BYTES"}
        if not choice.binary:
            return entry | {"data": [text for row in texts for text in row]}, None
        tensor = encode_texts(text.encode() for row in texts for text in row)
        return entry | {"parameters": {"binary_data_size": len(tensor)}}, tensor

    def _entry(self, choice: RequestedOutput, shape: tuple[int, ...], size: int | None = None) -> dict[str, Any]:
        datatype = "FP32" if choice.signal is not None else (choice.label or self._specs[choice.index]).datatype.value
        entry: dict[str, Any] = {"name": choice.name, "shape": shape, "datatype": datatype}
        if choice.classes or size is not None:
            entry["parameters"] = ({} if size is None else {"binary_data_size": size}) | (
                {"classes": self._classes[choice.index]} if choice.classes else {}
            )
        return entry

    def _parameters(self, request: InferRequest, outcome: InferenceOutcome) -> dict[str, Any]:
        found: dict[str, Any] = ({} if request.hint is None else {"hint": request.hint}) | self._revision
        if outcome is COMPLETE:
            return found
        if outcome.unknown_categories:
            found |= self._count_unknown_categories(outcome.unknown_categories)
        if outcome.verdict is OutcomeKind.PARTIAL:
            return found | {
                "partial": True,
                "members_used": ",".join(member for member in self._members if member not in outcome.missing),
                "members_missing": _describe_missing(outcome),
            }
        if outcome.used is not None:
            found["members_used"] = ",".join(outcome.used)
        return found if outcome.agreement is None else found | {"agreement": outcome.agreement}

    def _count_unknown_categories(self, unknown: UnknownRows) -> dict[str, str]:
        """Return the parameter with the counts, as a string because parameters are scalars. Shadows stay hidden."""
        counts = {
            member: {column: len(rows) for column, rows in unknown[member].items()}
            for member in self._members
            if member in unknown
        }
        return {RESPONSE_PARAMETER: orjson.dumps(counts).decode()} if counts else {}

    def _json(self, request: InferRequest, outcome: InferenceOutcome, entries: list[dict[str, Any]]) -> bytes:
        document: dict[str, Any] = dict(self._model)
        if request.id is not None:
            document["id"] = request.id
        if parameters := self._parameters(request, outcome):
            document["parameters"] = parameters
        document["outputs"] = entries
        return orjson.dumps(document, option=orjson.OPT_SERIALIZE_NUMPY)


def _list_non_negative_outputs(config: RuntimeConfig) -> set[str]:
    """Return the names of the response's outputs whose rule is undefined for negative values."""
    if has_postprocess(config):  # the function gets the NaN, and its result may have the name of a combined output
        return set()
    names = set()
    for spec in config.outputs:
        combination = config.combination.of(spec, config.outputs)
        has_values = combination.predictions is Predictions.VALUES and not spec.text and not spec.has_probabilities
        if has_values and rule_traits(combination.rule).needs_non_negative:
            names.add(spec.name)
    return names


def _find_plain_output(specs: Sequence[TensorSpec]) -> str | None:
    first = specs[0]
    return first.name if first.fixed and first.datatype not in ENCODED_TYPES else None


def _count_inline_rows(spec: TensorSpec) -> int:
    """Return how many rows of an output the event loop may encode, even if they have the largest shape."""
    elements = spec.row_bytes // spec.itemsize
    return min(CHUNK_ELEMENTS // elements, LARGE_BODY_BYTES // spec.row_bytes, v1.MAX_INLINE_OBJECTS)


def outcome_error(outcome: InferenceOutcome) -> RequestError:
    """Return the error for a failed outcome, naming the missing members and their reasons."""
    if outcome.verdict is OutcomeKind.INTERRUPTED and outcome.status is None:
        return unavailable(outcome.message or "the combiner is restarting; retry the request")
    if outcome.status is not None:  # the function has run, so the response invites no retry
        reason = FailureReason.INVALID if outcome.status < 500 else FailureReason.INTERNAL
        return RequestError(outcome.status, outcome.message, reason)
    item = "" if outcome.item is None else f"item {outcome.item}: "
    if outcome.verdict in _ITEM_STATUSES:
        return RequestError(_ITEM_STATUSES[outcome.verdict], item + outcome.message)
    if outcome.verdict is OutcomeKind.TRANSFORM_FAILED:
        message = f"{item}a transform failed"
        return RequestError(500, message, FailureReason.INTERNAL, cause=f"{message}: {outcome.message}")
    members = _describe_missing(outcome)
    if outcome.verdict is OutcomeKind.TIMED_OUT and members:
        return RequestError(504, f"timed out; missing members: {members}", FailureReason.TIMED_OUT)
    if outcome.verdict is OutcomeKind.TIMED_OUT:
        cause = outcome.message or "the transforms did not finish"
        return RequestError(504, f"timed out; {cause}", FailureReason.TIMED_OUT)
    return _describe_member_failure(outcome)


def _describe_member_failure(outcome: InferenceOutcome) -> RequestError:
    message = f"members failed: {_describe_missing(outcome)}"
    # A 400 counts as a member's failure too, so that the alerts notice a model that rejects every request.
    if any(reason.startswith(REASONS[BAD_VALUE]) for reason in outcome.missing.values()):
        return RequestError(400, message, FailureReason.MEMBER_FAILED)
    reasons = "; ".join(f"{member}: {reason}" for member, reason in outcome.missing.items())
    return RequestError(500, message, FailureReason.MEMBER_FAILED, cause=f"members failed: {reasons}")


def _describe_missing(outcome: InferenceOutcome) -> str:
    """Name the members and their reasons for a client, without the text of an exception that is not about its input."""
    descriptions = []
    for member, reason in outcome.missing.items():
        is_private = reason.startswith((f"{REASONS[RAISED]} (", f"{REASONS[DIED]} ("))
        descriptions.append(f"{member}: {reason.partition(' (')[0] if is_private else reason}")
    return "; ".join(descriptions)
