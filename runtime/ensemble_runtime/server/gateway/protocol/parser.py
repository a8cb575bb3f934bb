"""Parses and validates the JSON of an inference request.

Implements the Open Inference Protocol v2 with Triton's binary tensor data extension and its parameters `priority` and
`timeout` (microseconds). This server adds the parameters `min_members`, `deadline` (milliseconds), `return_members`,
`return_label`, `disagreement`, `classes`, `cascade`, `row_ids` and `explain`, and the outputs `<output>@<member>`,
`label` and `disagreement.<signal>`. Tables, images, V1 and MLflow requests are converted to the same `InferRequest`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from difflib import get_close_matches
from functools import cached_property
from itertools import islice
from math import prod
from typing import Any, Generic, TypeVar

import orjson
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, RuntimeConfig, TensorSpec
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.labels import LABEL_PARAMETER, list_labels, list_optional_labels
from ensemble_runtime.config.outputs import compared_output
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec
from ensemble_runtime.data.tables.column_values import RowIds, spell_id
from ensemble_runtime.models.combine.disagreement import SIGNALS
from ensemble_runtime.server.dispatch.port import RequestOptions
from ensemble_runtime.server.gateway.errors import RequestError, bad_request, payload_too_large
from ensemble_runtime.server.gateway.protocol import v1
from ensemble_runtime.server.gateway.protocol.columns import Field, InputPart
from ensemble_runtime.server.gateway.protocol.decoder import DecodedFields, FieldDecoder
from ensemble_runtime.server.gateway.protocol.files import PIXELS_PER_MIB, EncodedImage, FileLabel, read_image_header
from ensemble_runtime.server.gateway.protocol.json_tensors import (
    MAX_ARRAYS,
    MAX_METADATA_BYTES,
    decode_tensor,
    list_elements,
    load_json,
)
from ensemble_runtime.server.gateway.protocol.layouts import (
    BodyFormat,
    CsvBodyReader,
    LayoutReader,
    list_flattened_outputs,
    name_mlflow_output,
)
from ensemble_runtime.server.gateway.protocol.packing import PackedInput, convert_values, to_wire_format
from ensemble_runtime.server.gateway.protocol.parameters import (
    DISABLED_MESSAGE,
    EXPLAIN_PARAMETER,
    ROW_IDS_PARAMETER,
    TARGET_PARAMETERS,
    ExplainedOutput,
    OptionalLabel,
    parse_row_ids,
    read_explained_output,
)
from ensemble_runtime.server.gateway.protocol.shared_memory import RegionSlice
from ensemble_runtime.util.wire_elements import ENCODED_TYPES, encoded_size_bounds

V = TypeVar("V")
_MAX_CHECKED_PARAMETERS = 16
"""Unknown parameters to check for typos. Each check costs as much as a whole small request."""
REQUEST_PARAMETERS = frozenset(
    {
        "binary_data_output",
        "cascade",
        "classes",
        "deadline",
        "disagreement",
        "min_members",
        "priority",
        LABEL_PARAMETER,
        "return_members",
        ROW_IDS_PARAMETER,
        "timeout",
    }
    | {EXPLAIN_PARAMETER, *TARGET_PARAMETERS}
    | {"sequence_end", "sequence_id", "sequence_start"}  # Triton's parameters, which are ignored
)
_OUTPUT_PARAMETERS = frozenset(
    {"binary_data", "classification", "shared_memory_byte_size", "shared_memory_offset", "shared_memory_region"}
)
_DATATYPES = dict(Datatype.__members__)
_HOUR_US = 3_600_000_000
_DEFAULT_OPTIONS = RequestOptions()
_V1 = BodyFormat.V1


class ParseCache(Generic[V]):
    """A bounded FIFO cache of parse results, keyed by the exact input bytes.

    Clients on keep-alive connections repeat their HTTP headers, and often their JSON headers, byte for byte.
    """

    __slots__ = ("_entries", "_max_entries", "_max_key_bytes", "get")

    def __init__(self, max_entries: int, max_key_bytes: int) -> None:
        """Hold at most `max_entries` results, and none for inputs longer than `max_key_bytes`."""
        self._entries: dict[bytes, V] = {}
        self._max_entries = max_entries
        self._max_key_bytes = max_key_bytes
        self.get = self._entries.get

    def __len__(self) -> int:
        return len(self._entries)

    def clear(self) -> None:
        """Remove all entries."""
        self._entries.clear()

    def put(self, key: bytes, value: V) -> None:
        """Cache `value`, unless its key is too long."""
        if len(key) > self._max_key_bytes:
            return
        if len(self._entries) >= self._max_entries:
            del self._entries[next(iter(self._entries))]
        self._entries[key] = value


def suggest_parameters(parameters: Mapping[str, Any], outputs: Iterable[Mapping[str, Any]]) -> str | None:
    """Return a hint about unknown parameters that resemble known ones. The protocol ignores unknown parameters.

    Args:
        parameters: The request's parameters.
        outputs: The requested outputs, which have parameters of their own.
    """
    requested = [(parameters, REQUEST_PARAMETERS)] if not parameters.keys() <= REQUEST_PARAMETERS else []
    for output in outputs:
        if (given := output.get("parameters")) and not given.keys() <= _OUTPUT_PARAMETERS:
            requested.append((given, _OUTPUT_PARAMETERS))
    if not requested:
        return None
    unknown = ((name, known) for given, known in requested for name in given if name not in known)
    suggestions = {
        name: close[0]
        for name, known in islice(unknown, _MAX_CHECKED_PARAMETERS)
        if (close := get_close_matches(name[:64], known, 1, 0.85))
    }
    return "; ".join(f"parameter '{name[:64]}' is unknown: '{close}'?" for name, close in suggestions.items()) or None


@dataclass(frozen=True, slots=True)
class RequestedOutput:
    """One tensor of the response: a combined output, a member's output, a label, or a disagreement signal."""

    name: str
    binary: bool
    index: int = 0
    """The index among the ensemble's outputs. Unused for signals."""
    member: str | None = None
    signal: str | None = None
    classes: bool = False
    """Whether to include the class names."""
    region_slice: RegionSlice | None = None
    """The shared memory that receives the tensor instead of the response body."""
    top_k: int = 0
    """The class count of Triton's classification extension, or 0 to return the tensor itself."""
    label: OptionalLabel | None = None
    """Set if the tensor is not the output at `index`, but the label that is derived from it."""
    is_flattened: bool = False
    """Whether a V1 response has only the last value of each row."""


@dataclass(slots=True)
class InferRequest:
    """A validated inference request. Input indices follow the order of the configuration.

    Only the parser may change a request, because calls share cached ones. A frozen class would be slow to construct.
    """

    rows: int
    shapes: tuple[tuple[int, ...], ...]
    """The shape of each input, without the batch dimension."""
    arrays: tuple[tuple[int, NDArray[Any]], ...] = ()
    """The index and values of each input sent as JSON."""
    binary: tuple[int, ...] = ()
    """The indices of the binary inputs, in the order in which they follow the JSON."""
    binary_bytes: int = 0
    """The total size of the binary inputs."""
    id: str | None = None
    options: RequestOptions = _DEFAULT_OPTIONS
    outputs: tuple[RequestedOutput, ...] = ()
    hint: str | None = None
    """A hint for the client, for example about a misspelled parameter."""
    shared_inputs: tuple[tuple[int, RegionSlice], ...] = ()
    """The index and location of each input in shared memory."""
    encoded_sizes: tuple[tuple[int, int], ...] = ()
    """The index and wire size of each input whose wire format differs from its arena format."""
    is_raw_text: bool = False
    """Whether the body is a single string without a length prefix."""
    parts: tuple[InputPart, ...] = ()
    """The columns and tensors that are cast into the inputs. Their staging buffers are indexed after the inputs."""
    image: EncodedImage | None = None
    """The image to decode into the only input."""
    v1_key: str | None = None
    """The key of the tensors in the response to a V1 request."""
    packed: Sequence[PackedInput] = ()
    """All inputs, if they are decoded and checked already."""
    row_ids: RowIds = ()
    id_part: InputPart | None = None
    """The binary column that holds `row_ids`, until it has arrived."""
    explained: ExplainedOutput | None = None
    """Set if the response has explanations in place of the outputs."""
    item_shapes: Mapping[str, Sequence[tuple[int, ...]]] | None = None
    """For each input whose items have been padded to one shape, their own shapes."""
    file_labels: Mapping[str, Sequence[FileLabel]] | None = None
    """For each input that is given as files, the label of each."""
    body: bytes | None = None
    """The unopened JSON for saved record functions, in place of inputs. `rows` is known only with the outcome."""
    has_columnar_format: bool = False
    """With `body`: whether its route has the columnar format, to which the response follows the request."""


def _get_record_settings(config: RuntimeConfig) -> tuple[tuple[str, ...], str | None]:
    """Return the optional columns and the ID column."""
    log = config.serving.prediction_log
    return config.serving.optional_columns or (), None if log is None else log.id_column


class RequestParser:
    """Validates requests against one ensemble's tensors, members and limits."""

    encoded_types = ENCODED_TYPES
    """Datatypes whose wire format differs from their arena format."""
    accepts_files = False
    """Whether any input can be given as files."""

    def __init__(self, config: RuntimeConfig, max_rows: int, signature: ItemSignature | None = None) -> None:
        """`signature` replaces the tensors of a row, if clients send and receive other ones."""
        self._specs: tuple[TensorSpec, ...] = config.inputs
        outputs: tuple[TensorSpec, ...] = config.outputs
        if signature is not None:
            self._specs = signature.inputs
            outputs = signature.outputs
        self._inputs = {spec.name: i for i, spec in enumerate(self._specs)}
        self._name = config.model_name
        self._outputs = {spec.name: i for i, spec in enumerate(outputs)}
        self._default_outputs = self._outputs
        """The outputs of a request that names none."""
        self._label_names = [spec.name for spec in list_labels(config)]
        self._optional_labels = {spec.name: OptionalLabel(spec, config) for spec in list_optional_labels(config)}
        self._texts = frozenset(spec.name for spec in outputs if spec.text).union(self._optional_labels)
        """The outputs that have no scores for the classification extension."""
        self._classes = frozenset(i for i, spec in enumerate(outputs) if spec.classes)
        self._members = tuple(member.name for member in config.members if not member.shadow)
        self._has_disagreement = compared_output(config.outputs) is not None
        self._quorum = config.serving.quorum
        self._rule = config.combination.rule
        self._needs_all_members = rule_traits(self._rule).needs_all_members
        self._timeout = config.serving.timeout_ms / 1e3
        self._max_rows = max_rows
        self._max_bytes = config.serving.max_body_mib << 20
        self._max_elements = max_rows * sum(spec.row_bytes // spec.itemsize for spec in self._specs)
        self._max_pixels = config.serving.max_body_mib * PIXELS_PER_MIB
        self._column_count = sum(len(spec.columns or ()) for spec in self._specs)
        self._record_settings = _get_record_settings(config)
        self.decoder = FieldDecoder(self._specs, max_rows, *self._record_settings)
        self._layouts = LayoutReader(self._specs, max_rows)
        self._csv_reader = CsvBodyReader(self._specs, max_rows, *self._record_settings)
        self._config = config

    def check_commas(self, found: int) -> None:
        """Reject a partly received JSON body that already has more commas than any valid request."""
        if found > self._max_elements + MAX_METADATA_BYTES:
            raise bad_request(
                f"inputs: got more than {self._max_elements} values, expected at most {self._max_rows} rows per "
                "request; send several requests"
            )

    def parse(self, raw: bytes | bytearray | memoryview) -> InferRequest:
        """Parse a request's JSON. Inline `data` is converted, and binary inputs are only checked for size.

        Raises:
            RequestError: 400 with the field, the expected value and the remedy.
        """
        document = self._read_document(raw, MAX_ARRAYS + self._column_count)
        try:
            request = self._parse_inputs(document)
        except RequestError:
            if not self._is_table(document):
                raise
            request = self._map_fields(self._read_columns(document["inputs"]))
        return self._add_parameters(request, document)

    def parse_v1(self, raw: bytes | memoryview, body_format: BodyFormat = _V1) -> InferRequest:
        """Parse the JSON of a V1 or an MLflow request. It may have the same `id` and `parameters` as a V2 request.

        Raises:
            RequestError: 400 with the field, the expected value and the remedy.
        """
        document = self._read_document(raw, None)
        key, request = self._read_rows(document, len(raw), body_format)
        if body_format is _V1:
            is_columnar = key == "inputs" and not v1.has_records(document[key])
            response_key = "outputs" if is_columnar else "predictions"
            request = self._complete_v1(request, document.get("parameters"), response_key)
        elif body_format is BodyFormat.EXPLAIN:
            target = {name: document[name] for name in TARGET_PARAMETERS if name in document}
            parameters = target | _get_parameters(document, "parameters") | {EXPLAIN_PARAMETER: True}
            request = self._complete_v1(request, parameters, "explanations")
        else:
            request = self._complete_mlflow(request, _read_params(document) or document.get("parameters"))
        if "id" in document:
            request.id = spell_id(document["id"])
        return request

    def _read_rows(self, document: dict[str, Any], size: int, body_format: BodyFormat) -> tuple[str, InferRequest]:
        """Return the key that holds the rows of a document of `size` bytes, and a request with only their inputs."""
        key, rows = self._layouts.find_rows(document)
        if key == "instances" and isinstance(rows, dict) and body_format is BodyFormat.MLFLOW:
            key = "inputs"  # MLflow reads a mapping of columns under either key
        # `decode_records` would hold the GIL while it collects the keys of a large request.
        decoded = None if size > MAX_METADATA_BYTES else self.decoder.decode_records(rows)
        if decoded is None:
            rows = self._layouts.to_records(key, rows)
            request = self._map_fields(v1.read_fields(key, rows, self._specs, self._max_rows))
        else:
            request = _build_request(decoded)
        return key, request

    def parse_csv(self, body: bytes) -> InferRequest:
        """Parse a table that was sent to MLflow's route. Call this in a thread.

        Raises:
            RequestError: 400 with the line or the column, and the remedy.
        """
        guesses: list[str] = []
        request = self._map_fields(self._csv_reader.read_fields(body, guesses.append))
        request.hint = "; ".join(guesses)[:1000] or request.hint
        return self._complete_mlflow(request, None)

    def _complete_mlflow(self, request: InferRequest, parameters: object) -> InferRequest:
        if parameters is None:
            request.outputs, request.options = self._mlflow_choices
        else:
            request = self._add_parameters(request, {"parameters": parameters, "outputs": self._mlflow_outputs})
            request.outputs = self._flatten_outputs(request.outputs)
        request.v1_key = "predictions"
        return request

    @cached_property
    def _mlflow_outputs(self) -> list[dict[str, str]]:
        name = name_mlflow_output(self._config)
        return [] if name is None else [{"name": name}]

    @cached_property
    def _mlflow_choices(self) -> tuple[tuple[RequestedOutput, ...], RequestOptions]:
        outputs, options = self._parse_choices({"outputs": self._mlflow_outputs}, {})
        return self._flatten_outputs(outputs), options

    @cached_property
    def _flattened_outputs(self) -> frozenset[str]:
        return list_flattened_outputs(self._config)

    def _flatten_outputs(self, outputs: Iterable[RequestedOutput]) -> tuple[RequestedOutput, ...]:
        return tuple(
            replace(choice, binary=False, is_flattened=choice.name.partition("@")[0] in self._flattened_outputs)
            for choice in outputs
        )

    def _read_document(self, raw: bytes | bytearray | memoryview, max_arrays: int | None) -> dict[str, Any]:
        document = read_json(raw, max_arrays, has_files=self.accepts_files)
        return _require_object(document, "the request")

    def parse_image(self, body: memoryview, query: Mapping[str, str], *, is_v1: bool = False) -> InferRequest:
        """Build the request for an image body, whose parameters are in the URL's query. Call this in a thread.

        Raises:
            RequestError: 413 if the image has too many pixels, and 400 for any other problem.
        """
        parameters = {name: parse_query_value(value) for name, value in query.items()}
        image = read_image_header(body, self._specs, parameters, self._max_pixels)
        request = InferRequest(1, (image.shape,), hint=image.hint, image=image)
        if is_v1:
            return self._complete_v1(request, parameters, "predictions")
        top_k = {"classification": parameters.pop("classification", None)}
        outputs = [{"name": name, "parameters": {} if name in self._texts else top_k} for name in self._default_outputs]
        return self._add_parameters(request, {"parameters": parameters, "outputs": outputs})

    def _complete_v1(self, request: InferRequest, parameters: object, key: str) -> InferRequest:
        if parameters is not None:
            return self._to_v1(self._add_parameters(request, {"parameters": parameters}), key)
        request.outputs, request.options = self._default_choices
        request.v1_key = key
        return request

    def _to_v1(self, request: InferRequest, key: str) -> InferRequest:
        request.outputs = tuple(
            replace(choice, binary=False) if choice.binary else choice for choice in request.outputs
        )
        request.v1_key = key
        return request

    def _add_parameters(self, request: InferRequest, document: dict[str, Any]) -> InferRequest:
        """Complete a request that has only its inputs with the document's ID, outputs and parameters."""
        parameters = _get_parameters(document, "parameters")
        request_id = document.get("id")
        if request_id is not None and not isinstance(request_id, str):
            raise bad_request(f"id: expected a string, got {_describe_type(request_id)}")
        request.id = request_id
        if not parameters and "outputs" not in document:
            request.outputs, request.options = self._default_choices
            return request
        request.outputs, request.options = self._parse_choices(document, parameters)
        hints = [request.hint, suggest_parameters(parameters, document.get("outputs") or ())]
        if ROW_IDS_PARAMETER in parameters:
            request.row_ids = parse_row_ids(parameters[ROW_IDS_PARAMETER], request.rows)
        if parameters.get(EXPLAIN_PARAMETER) is True:
            if self._config.explanation is None:  # like any parameter that the server does not know
                hints.append(DISABLED_MESSAGE)
            else:
                request.explained = read_explained_output(parameters, self._signature_outputs)
        request.hint = "; ".join(filter(None, hints)) or None
        return request

    @cached_property
    def _signature_outputs(self) -> Sequence[ItemSpec]:
        return self._config.request_signature.outputs

    @cached_property
    def _default_choices(self) -> tuple[tuple[RequestedOutput, ...], RequestOptions]:
        return self._parse_choices({}, {})

    def _parse_choices(
        self, document: dict[str, Any], parameters: dict[str, Any]
    ) -> tuple[tuple[RequestedOutput, ...], RequestOptions]:
        """Return the requested outputs, and the options that the parameters and those outputs imply."""
        outputs = self._parse_outputs(document, parameters)
        options = self._parse_options(parameters)
        if any(choice.signal for choice in outputs):
            if not self._has_disagreement:
                raise bad_request("disagreement: not defined for detections; use return_members to compare members")
            options = replace(options, disagreement=True)
        if any(choice.member for choice in outputs):
            options = replace(options, individually=True)
        return outputs, options

    def parse_raw(self, size: int) -> InferRequest:
        """Build the request for a raw body of `size` bytes: one row of the only input, with binary outputs.

        Raises:
            RequestError: 400 if the ensemble's inputs or the size do not allow a raw request.
        """
        if len(self._specs) != 1:
            raise bad_request(
                f"Inference-Header-Content-Length: 0 requires a model with one input, but it has {len(self._specs)}"
            )
        spec = self._specs[0]
        outputs = tuple(RequestedOutput(name, True, i) for name, i in self._default_outputs.items())
        encoded_sizes = ((0, size),) if spec.datatype in self.encoded_types else ()
        if is_text := spec.text:
            if not all(dim in (1, -1) for dim in spec.shape):
                raise bad_request("Inference-Header-Content-Length: 0 requires an input with one string per row")
            length = 1
        else:
            known = (2 if encoded_sizes else spec.itemsize) * prod(dim for dim in spec.shape if dim != -1)
            variable = spec.shape.count(-1)
            length, rest = divmod(size, known)
            if variable > 1 or rest or (variable == 0 and length != 1) or not 1 <= length <= spec.max_length:
                raise bad_request(
                    f"the body has {size} bytes; expected one row of input '{spec.name}', shape {list(spec.shape)} "
                    f"{spec.datatype}, with at most one variable dimension of 1 to {spec.max_length}"
                )
        shape = tuple(length if dim == -1 else dim for dim in spec.shape)
        return InferRequest(
            1, (shape,), (), (0,), size, outputs=outputs, encoded_sizes=encoded_sizes, is_raw_text=is_text
        )

    def _parse_inputs(self, document: dict[str, Any]) -> InferRequest:
        tensors = document.get("inputs")
        if not isinstance(tensors, list):
            spec = self._specs[0]
            shape = (1, *(1 if dim == -1 else dim for dim in spec.shape))
            example = f'{{"name": "{spec.name}", "datatype": "{spec.datatype}", "shape": {list(shape)}, "data": [...]}}'
            raise bad_request(
                f"inputs: expected an array of tensors, got {_describe_type(tensors)}; for example "
                f'{{"inputs": [{example}]}}. Send `instances` to /v1/models/{self._name}:predict'
            )
        rows = 0
        shapes: dict[int, tuple[int, ...]] = {}
        arrays: list[tuple[int, NDArray[Any]]] = []
        shared_inputs: list[tuple[int, RegionSlice]] = []
        binary: list[int] = []
        encoded_sizes: list[tuple[int, int]] = []
        binary_bytes = 0
        for position, item in enumerate(tensors):
            path = f"inputs[{position}]"
            tensor = _require_object(item, path)
            if not isinstance(name := tensor.get("name"), str) or name not in self._inputs:
                raise bad_request(f"{path}.name: expected one of {', '.join(self._inputs)}, got {_format_value(name)}")
            index = self._inputs[name]
            if index in shapes:
                raise bad_request(f"{path}.name: input '{name}' is given twice")
            spec = self._specs[index]
            shape = self._shape(tensor, spec, path)
            if shapes and shape[0] != rows:
                raise bad_request(f"{path}.shape: expected {rows} rows like the previous inputs, got {shape[0]}")
            rows, shapes[index] = shape[0], shape[1:]
            parameters = _get_parameters(tensor, f"{path}.parameters")
            if (region_slice := _parse_region_slice(parameters, f"{path}.parameters")) is not None:
                size = self._binary_size(region_slice.size, spec, shape, tensor, path, "shared_memory_byte_size")
                shared_inputs.append((index, region_slice))
            elif (declared := parameters.get("binary_data_size")) is not None:
                size = self._binary_size(declared, spec, shape, tensor, path, "binary_data_size")
                binary.append(index)
                binary_bytes += size
            else:
                arrays.append((index, self._parse_data(tensor, spec, shape, path)))
                size = arrays[-1][1].nbytes if spec.text else 0
            if size and spec.datatype in self.encoded_types:
                encoded_sizes.append((index, size))
        if missing := [name for name, index in self._inputs.items() if index not in shapes]:
            raise bad_request(f"inputs: missing {', '.join(missing)}")
        ordered = tuple(shapes[i] for i in range(len(self._specs)))
        if sum(region_slice.size for _, region_slice in shared_inputs) > self._max_bytes:
            raise payload_too_large(self._max_bytes)
        shared, encoded = tuple(shared_inputs), tuple(encoded_sizes)
        return InferRequest(
            rows, ordered, tuple(arrays), tuple(binary), binary_bytes, shared_inputs=shared, encoded_sizes=encoded
        )

    def _is_table(self, document: dict[str, Any]) -> bool:
        """Return whether a request that does not match the inputs has one tensor per column."""
        tensors, parameters = document.get("inputs"), document.get("parameters")
        if not isinstance(tensors, list) or not all(
            isinstance(x, dict) and type(x.get("name")) is str for x in tensors
        ):
            return False
        if isinstance(parameters, dict) and parameters.get("content_type") == "pd":
            return bool(tensors)
        shapes = (tensor.get("shape") for tensor in tensors if tensor["name"] not in self._inputs)
        has_column = any(isinstance(shape, list) and shape[1:] in ([], [1]) for shape in shapes)
        return has_column and (len(tensors) > 1 or self._column_count > 0)

    def _read_columns(self, tensors: list[dict[str, Any]]) -> dict[str, Field]:
        fields: dict[str, Field] = {}
        for position, tensor in enumerate(tensors):
            path, name, datatype = f"inputs[{position}]", tensor["name"], tensor.get("datatype")
            parameters = _get_parameters(tensor, f"{path}.parameters") if "parameters" in tensor else None
            if name in fields:
                raise bad_request(f"{path}.name: column {_format_value(name)} is given twice")
            if not isinstance(datatype, str) or datatype not in _DATATYPES:
                raise bad_request(f"{path}.datatype: expected a datatype such as FP64, got {_format_value(datatype)}")
            size = None
            has_json = False
            if parameters:
                size = _get_integer(parameters, "binary_data_size", 1, self._max_bytes, f"{path}.parameters")
                has_json = parameters.get("content_type") == "pd_json" and datatype == Datatype.BYTES
            if (size is None) == ("data" not in tensor):
                raise bad_request(f"{path}: expected either `data` or `parameters.binary_data_size` for a column")
            shape = parse_shape(tensor, path)
            fields[name] = Field(shape, _DATATYPES[datatype], tensor.get("data"), size, None, has_json)
        return fields

    def _map_fields(self, fields: Mapping[str, Field]) -> InferRequest:
        return _build_request(self.decoder.decode(fields))

    def _binary_size(
        self, size: object, spec: TensorSpec, shape: tuple[int, ...], tensor: dict[str, Any], path: str, name: str
    ) -> int:
        """Validate and return the declared byte size of a binary tensor."""
        minimum, maximum = self._get_size_bounds(tensor, spec, prod(shape))
        if type(size) is not int or not minimum <= size <= maximum:
            expected = f"{minimum} bytes" if minimum == maximum else f"{minimum} to {maximum} bytes, lengths included,"
            raise bad_request(
                f"{path}.parameters.{name}: expected {expected} for shape {list(shape)} {spec.datatype}, "
                f"got {_format_value(size)}" + (f"; `maxBytes` in the manifest is {spec.itemsize}" if spec.text else "")
            )
        if "data" in tensor:
            raise bad_request(f"{path}: expected either `data` or `parameters.{name}`, got both")
        return size

    def _get_size_bounds(self, tensor: dict[str, Any], spec: TensorSpec, count: int) -> tuple[int, int]:
        """Return the smallest and the largest size of a binary tensor with `count` elements."""
        if spec.datatype in self.encoded_types:
            return encoded_size_bounds(spec, count)
        return count * spec.itemsize, count * spec.itemsize

    def _parse_data(self, tensor: dict[str, Any], spec: TensorSpec, shape: tuple[int, ...], path: str) -> NDArray[Any]:
        if "data" not in tensor:
            raise bad_request(
                f"{path}: expected `data`, or `parameters.binary_data_size` with the bytes after the JSON"
            )
        try:
            return _decode_data(tensor["data"], spec, shape)
        except ValueError as error:
            raise bad_request(f"{path}.data: {error}") from None

    def _shape(self, tensor: dict[str, Any], spec: TensorSpec, path: str) -> tuple[int, ...]:
        if (datatype := tensor.get("datatype")) != spec.datatype.value:
            raise bad_request(
                f"{path}.datatype: expected {spec.datatype} for input '{spec.name}', got {_format_value(datatype)}"
            )
        shape = parse_shape(tensor, path)
        if len(shape) != len(spec.shape) + 1 or any(
            got > spec.max_length if dim == -1 else got != dim for got, dim in zip(shape[1:], spec.shape, strict=True)
        ):
            expected = ", ".join(["batch", *(f"1..{spec.max_length}" if dim == -1 else str(dim) for dim in spec.shape)])
            bound = "" if spec.fixed else "; `maxLength` in the manifest is the upper bound"
            raise bad_request(
                f"{path}.shape: expected [{expected}] for input '{spec.name}', got {_format_value(list(shape))}{bound}"
            )
        if shape[0] > self._max_rows:
            raise bad_request(
                f"{path}.shape: expected at most {self._max_rows} rows, got {shape[0]}; send several requests"
            )
        return shape

    def _parse_outputs(self, document: dict[str, Any], parameters: dict[str, Any]) -> tuple[RequestedOutput, ...]:
        all_binary = _get_flag(parameters, "binary_data_output")
        choices = self._select_outputs(document.get("outputs"), all_binary)
        if LABEL_PARAMETER in parameters and _get_flag(parameters, LABEL_PARAMETER):
            choices += self._list_missing_labels(choices, all_binary)
        if _get_flag(parameters, "return_members"):
            combined = [choice for choice in choices if not (choice.member or choice.signal or choice.label)]
            choices += [
                replace(choice, name=f"{choice.name}@{member}", member=member, region_slice=None)
                for choice in combined
                for member in self._members
            ]
        if _get_flag(parameters, "disagreement"):
            choices += [RequestedOutput(f"disagreement.{signal}", all_binary, signal=signal) for signal in SIGNALS]
        if self._classes and _get_flag(parameters, "classes"):
            choices = [replace(c, classes=not (c.signal or c.label) and c.index in self._classes) for c in choices]
        return tuple({choice.name: choice for choice in choices}.values())

    def _select_outputs(self, requested: object, all_binary: bool) -> list[RequestedOutput]:
        """Return the outputs that a request names, or else the default ones."""
        if requested is not None and not isinstance(requested, list):
            raise bad_request(f"outputs: expected an array of outputs, got {_describe_type(requested)}")
        if not requested:
            return [RequestedOutput(name, all_binary, i) for name, i in self._default_outputs.items()]
        maximum = len(self._outputs) * (1 + len(self._members)) + len(SIGNALS) + len(self._optional_labels)
        if len(requested) > maximum:
            raise bad_request(f"outputs: expected at most {maximum}, including member outputs, got {len(requested)}")
        return [self._output(item, all_binary, f"outputs[{i}]") for i, item in enumerate(requested)]

    def _list_missing_labels(self, choices: Sequence[RequestedOutput], binary: bool) -> list[RequestedOutput]:
        """Return the labels that are not among `choices` yet."""
        if not self._label_names:
            raise bad_request(
                f"parameters.{LABEL_PARAMETER}: no output holds the class probabilities of a row; remove the "
                "parameter, or set the output's `kind` in the manifest"
            )
        chosen = {choice.name for choice in choices}
        missing = [name for name in self._label_names if name not in chosen]
        return [self._output({"name": name}, binary, LABEL_PARAMETER) for name in missing]

    def _output(self, item: object, all_binary: bool, path: str) -> RequestedOutput:
        document = _require_object(item, path)
        parameters = _get_parameters(document, f"{path}.parameters")
        region_slice = _parse_region_slice(parameters, f"{path}.parameters")
        top_k = _get_integer(parameters, "classification", 1, 2**31 - 1, f"{path}.parameters") or 0
        binary = _get_flag(parameters, "binary_data", all_binary, f"{path}.parameters")
        name = document.get("name")
        if not isinstance(name, str):
            raise bad_request(f"{path}.name: expected the name of an output, got {_format_value(name)}")
        if top_k and name.partition("@")[0] in self._texts:
            raise bad_request(f"{path}.parameters.classification: '{name}' is a text output or a label; remove it")
        if region_slice and top_k:
            raise bad_request(f"{path}.parameters.classification: cannot be combined with shared memory")
        if name in self._outputs:
            return RequestedOutput(name, binary, self._outputs[name], region_slice=region_slice, top_k=top_k)
        label = self._optional_labels.get(name)
        if label is not None:
            return RequestedOutput(name, binary, label.source, region_slice=region_slice, label=label)
        output, _, member = name.rpartition("@")
        if output in self._outputs and member in self._members:
            return RequestedOutput(name, binary, self._outputs[output], member, region_slice=region_slice, top_k=top_k)
        prefix, _, signal = name.partition(".")
        if prefix == "disagreement" and signal in SIGNALS:
            return RequestedOutput(name, binary, signal=signal)
        known = ", ".join([*self._outputs, *self._optional_labels])
        raise bad_request(
            f"{path}.name: no output is named {_format_value(name)}; expected one of {known}, "
            f"<output>@<member> with a member of {', '.join(self._members)}, or disagreement.<{'|'.join(SIGNALS)}>"
        )

    def _parse_options(self, parameters: dict[str, Any]) -> RequestOptions:
        timeout = (
            _get_number(parameters, "timeout", "microseconds", _HOUR_US) if parameters.get("timeout") != 0 else None
        )
        deadline = _get_number(parameters, "deadline", "milliseconds", _HOUR_US / 1e3)
        members = _get_integer(parameters, "min_members", 1, len(self._members))
        if self._needs_all_members and (members or deadline):
            raise bad_request(f"parameters: rule {self._rule} needs every member; remove min_members and deadline")
        if self._quorum is None and (members is None) != (deadline is None):
            absent = "deadline (milliseconds)" if deadline is None else "min_members"
            raise bad_request(f"parameters: a quorum needs min_members and deadline; add {absent}")
        return RequestOptions(
            priority=_get_integer(parameters, "priority", 0, 2**31 - 1) or 0,
            # A client may lower the server's timeout but not raise it.
            timeout=None if timeout is None else min(timeout / 1e6, self._timeout),
            min_members=members,
            deadline=None if deadline is None else deadline / 1e3,
            disagreement=_get_flag(parameters, "disagreement"),
            cascade=_get_flag(parameters, "cascade", True),
        )


def _read_params(document: dict[str, Any]) -> object:
    """Return MLflow's `params`. They are meant to change the result, so an unknown one must not be ignored."""
    params = document.get("params")
    if isinstance(params, dict) and not params.keys() <= REQUEST_PARAMETERS:
        name = next(name for name in params if name not in REQUEST_PARAMETERS)
        raise bad_request(f"params: got {_format_value(name)}, which this ensemble does not take; remove it")
    return params


def _build_request(decoded: DecodedFields) -> InferRequest:
    request = InferRequest(decoded.rows, decoded.shapes)
    request.hint = decoded.hint
    request.packed = decoded.packed
    request.parts = decoded.parts
    request.row_ids = decoded.row_ids
    if decoded.binary:
        request.id_part = decoded.id_part
        request.encoded_sizes = decoded.binary
        request.binary = tuple(buffer for buffer, _ in decoded.binary)
        request.binary_bytes = sum(size for _, size in decoded.binary)
    return request


def is_gzip(raw: bytes | bytearray | memoryview) -> bool:
    """Return whether a body starts with the gzip magic number."""
    return bytes(raw[:2]) == b"\x1f\x8b"


def undeclared_gzip() -> RequestError:
    """Return the 400 error for a gzip body without a Content-Encoding header."""
    return bad_request("the body is gzip-compressed; add the header `Content-Encoding: gzip`")


def read_json(
    raw: bytes | bytearray | memoryview,
    max_arrays: int | None = MAX_ARRAYS,
    *,
    has_files: bool = False,
) -> object:
    """Parse a request body as JSON; see `load_json`.

    Raises:
        RequestError: 400 if it is invalid.
    """
    try:
        return load_json(raw, max_arrays, has_files=has_files)
    except orjson.JSONDecodeError as error:
        if is_gzip(raw):
            raise undeclared_gzip() from None
        raise bad_request(f"the request is not valid JSON: {error}") from None
    except ValueError as error:
        raise bad_request(f"the request: {error}") from None


def parse_shape(tensor: dict[str, Any], path: str) -> tuple[int, ...]:
    """Return the `shape` of a V2 tensor, or raise a 400 error."""
    shape = tensor.get("shape")
    if isinstance(shape, list) and shape:
        for dim in shape:
            if type(dim) is not int or dim < 1:
                break
        else:
            return tuple(shape)
    raise bad_request(
        f"{path}.shape: expected an array of positive integers, the batch first, got {_format_value(shape)}"
    )


def parse_query_value(text: str) -> object:
    """Parse a query parameter as a JSON value, or else keep it as text."""
    try:
        return orjson.loads(text.lower())
    except orjson.JSONDecodeError:
        return text


def _decode_data(data: object, spec: TensorSpec, shape: tuple[int, ...]) -> NDArray[Any]:
    try:
        return decode_tensor(data, spec.datatype, prod(shape), spec.itemsize)
    except ValueError:
        if not spec.column_types:
            raise
    values = list_elements(data, prod(shape)).reshape(shape[0], -1)
    return to_wire_format(convert_values(spec, values))


def _parse_region_slice(parameters: dict[str, Any], path: str) -> RegionSlice | None:
    """Return the shared memory location in a tensor's parameters, or None."""
    if (region := parameters.get("shared_memory_region")) is None:
        return None
    if not isinstance(region, str):
        raise bad_request(f"{path}.shared_memory_region: expected a name, got {_describe_type(region)}")
    size = _get_integer(parameters, "shared_memory_byte_size", 1, 2**62, path)
    if size is None:
        raise bad_request(f"{path}.shared_memory_byte_size: missing")
    return RegionSlice(region, _get_integer(parameters, "shared_memory_offset", 0, 2**62, path) or 0, size)


def _require_object(value: object, path: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise bad_request(f"{path}: expected a JSON object, got {_describe_type(value)}")
    return value


def _get_parameters(document: dict[str, Any], path: str) -> dict[str, Any]:
    value = document.get("parameters")
    return {} if value is None else _require_object(value, path)


def _get_flag(parameters: dict[str, Any], name: str, default: bool = False, path: str = "parameters") -> bool:
    value = parameters.get(name, default)
    if not isinstance(value, bool):
        raise bad_request(f"{path}.{name}: expected true or false, got {_format_value(value)}")
    return value


def _get_integer(
    parameters: dict[str, Any], name: str, minimum: int, maximum: int, path: str = "parameters"
) -> int | None:
    value = parameters.get(name)
    if value is None:
        return None
    if type(value) is not int or not minimum <= value <= maximum:
        raise bad_request(f"{path}.{name}: expected an integer from {minimum} to {maximum}, got {_format_value(value)}")
    return value


def _get_number(parameters: dict[str, Any], name: str, unit: str, maximum: float) -> float | None:
    value = parameters.get(name)
    if value is None:
        return None
    if type(value) not in (int, float) or not 0 < value <= maximum:
        raise bad_request(
            f"parameters.{name}: expected {unit}, above 0 and at most {maximum:g}, got {_format_value(value)}"
        )
    return float(value)


def _describe_type(value: object) -> str:
    names = {dict: "an object", list: "an array", str: "a string", bool: "a boolean", type(None): "nothing"}
    return names.get(type(value), "a number")


def _format_value(value: object) -> str:
    """Format a client's value for an error message, truncated to 80 characters."""
    text = "nothing" if value is None else repr(value)
    return text if len(text) <= 80 else f"{text[:77]}..."
