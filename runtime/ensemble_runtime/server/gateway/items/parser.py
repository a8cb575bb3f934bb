"""Parses requests against the request signature of an ensemble with transforms.

The parser of rows knows only tensors of one shape, but an item may be more. Three cases are therefore reduced to those:

- An input with media types accepts files, which pass through undecoded: as the whole body, as a binary BYTES tensor, or
  as base64 strings in JSON.
- Records whose tensors differ in shape are padded, so that they are decoded and checked as one tensor. The lease
  removes the padding again.
- Nested values become the JSON texts of their columns, so that their records take the path of any table.
"""

from __future__ import annotations

import binascii
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, RuntimeConfig, TensorSpec
from ensemble_runtime.config.record_columns import list_record_keys
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.config.transforms.spec import can_return_members, is_batched
from ensemble_runtime.data.tables.columns import find_columns, list_json_columns
from ensemble_runtime.data.tables.json_values import MAX_DEPTH
from ensemble_runtime.server.dispatch.port import RequestOptions
from ensemble_runtime.server.gateway.errors import bad_request, payload_too_large
from ensemble_runtime.server.gateway.protocol.columns import Field
from ensemble_runtime.server.gateway.protocol.decoder import FieldDecoder
from ensemble_runtime.server.gateway.protocol.files import FILENAME_PARAMETER, read_tensor_labels
from ensemble_runtime.server.gateway.protocol.json_pieces import MAX_SPLIT_VALUES
from ensemble_runtime.server.gateway.protocol.json_tensors import DeferredArray, list_elements
from ensemble_runtime.server.gateway.protocol.layouts import LayoutReader
from ensemble_runtime.server.gateway.protocol.parser import (
    InferRequest,
    RequestedOutput,
    RequestParser,
    parse_query_value,
    parse_shape,
)
from ensemble_runtime.server.gateway.protocol.v1 import BASE64_KEY, describe_field
from ensemble_runtime.util.wire_elements import LENGTH_PREFIX

_BASE64_CHUNK_CHARACTERS = 1 << 16
"""A multiple of four, so that each chunk can be decoded alone."""
_MAX_RAW_FILE_BYTES = 2**32 - 1
"""The most that the length prefix of a BYTES element can state."""

Shape = tuple[int, ...]

# orjson would write infinity as null.
_dump = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=DeferredArray.load).encode


@dataclass(slots=True)
class FileRequest(InferRequest):
    """A request in which at least one input is given as files."""

    file_bytes: Mapping[int, int] = field(default_factory=dict)
    """The size of each such input in the wire format of BYTES, by its index."""
    is_raw_file: bool = False
    """Whether the body is a single file without a length prefix."""
    returns_file: bool = False
    """Whether the body of the response is the only requested output, a file."""


class ItemParser(RequestParser):
    """Validates requests whose rows are items for the transforms."""

    def __init__(self, config: RuntimeConfig, max_rows: int, signature: ItemSignature | None = None) -> None:
        signature = signature or config.request_signature
        super().__init__(config, max_rows, signature)
        self._default_outputs = {spec.name: i for i, spec in enumerate(signature.outputs) if not spec.on_request}
        self._file_inputs = frozenset(spec.name for spec in signature.inputs if spec.media_types)
        self._file_outputs = frozenset(spec.name for spec in signature.outputs if spec.is_file)
        self._can_return_members = can_return_members(config)
        self._value_inputs = [index for index, spec in enumerate(signature.inputs) if not spec.media_types]
        value_specs = [signature.inputs[index] for index in self._value_inputs]
        self._value_decoder = FieldDecoder(value_specs, max_rows, *self._record_settings)
        self.accepts_files = bool(self._file_inputs)
        self._ragged_specs = _list_ragged_inputs(config)
        if any(spec.is_json for spec in signature.inputs):
            self._layouts = JsonColumnReader(signature.inputs, max_rows)

    def parse_file(self, size: int, query: Mapping[str, str], is_v1: bool) -> InferRequest:
        """Build the request for a body that is one file of `size` bytes, with its parameters in the URL's query.

        Raises:
            RequestError: 400 if the ensemble has several inputs, or if a parameter is invalid.
        """
        request = self._describe_raw_file(size)
        parameters = {name: parse_query_value(value) for name, value in query.items() if name != FILENAME_PARAMETER}
        top_k = {"classification": parameters.pop("classification", None)}
        selected = [name for key, value in query.items() if key == "output" for name in value.split(",")]
        outputs = [
            {"name": name, "parameters": {} if name in self._texts else top_k}
            for name in selected or self._default_outputs
        ]
        completed = self._add_parameters(request, {"id": query.get("id"), "parameters": parameters, "outputs": outputs})
        if is_v1:
            return self._to_v1(completed, "predictions")
        first, *others = completed.outputs
        if first.name in self._file_outputs and not first.binary and not others:
            assert isinstance(completed, FileRequest)
            return replace(completed, returns_file=True)
        return completed

    def parse_raw(self, size: int) -> InferRequest:
        """See `RequestParser.parse_raw`. If the input accepts files, the body is one."""
        if not self._file_inputs:
            return super().parse_raw(size)
        return self._add_parameters(self._describe_raw_file(size), {"parameters": {"binary_data_output": True}})

    def _describe_raw_file(self, size: int) -> FileRequest:
        if len(self._specs) != 1:
            raise bad_request(
                f"the body is a single file, but the ensemble has the inputs {', '.join(self._inputs)}; send each as a "
                "BYTES tensor with the binary tensor extension, or use `ensemblectl predict`"
            )
        if not size:
            raise bad_request(f"the body is empty; expected a file for input '{self._specs[0].name}'")
        if size > _MAX_RAW_FILE_BYTES:
            raise payload_too_large(_MAX_RAW_FILE_BYTES)
        file_bytes = {0: LENGTH_PREFIX.size + size}
        return FileRequest(1, ((),), binary=(0,), binary_bytes=size, file_bytes=file_bytes, is_raw_file=True)

    # V2 tensors.

    def _holds_files(self, tensor: dict[str, Any]) -> bool:
        return tensor["name"] in self._file_inputs and tensor.get("datatype") == Datatype.BYTES

    def _parse_inputs(self, document: dict[str, Any]) -> InferRequest:
        request = super()._parse_inputs(document)
        arrays = dict(request.arrays)
        file_bytes = {}
        labels = {}
        for tensor in filter(self._holds_files, document["inputs"]):
            index = self._inputs[tensor["name"]]
            labels[tensor["name"]] = read_tensor_labels(tensor, request.rows)
            if index in arrays:
                file_bytes[index] = arrays[index].nbytes
            elif index in request.binary:
                file_bytes[index] = tensor["parameters"]["binary_data_size"]
            else:
                file_bytes[index] = tensor["parameters"]["shared_memory_byte_size"]
        if not file_bytes:
            return request
        values = {attribute.name: getattr(request, attribute.name) for attribute in fields(request)}
        # Files keep their wire format in the lease, so they need no staging buffer.
        values["encoded_sizes"] = tuple(entry for entry in request.encoded_sizes if entry[0] not in file_bytes)
        values["file_labels"] = labels
        return FileRequest(**values, file_bytes=file_bytes)

    def _shape(self, tensor: dict[str, Any], spec: TensorSpec, path: str) -> tuple[int, ...]:
        if not self._holds_files(tensor):
            shape = super()._shape(tensor, spec, path)
            if prod(shape) > self._max_bytes:  # variable dimensions allow far more values than any body has
                raise payload_too_large(self._max_bytes)
            return shape
        count, *rest = parse_shape(tensor, path)
        if rest not in ([], [1]) or count > self._max_rows:
            raise bad_request(
                f"{path}.shape: expected [N] for N files of input '{spec.name}', with N at most {self._max_rows}"
            )
        return (count,)

    def _get_size_bounds(self, tensor: dict[str, Any], spec: TensorSpec, count: int) -> tuple[int, int]:
        if self._holds_files(tensor):
            return count * LENGTH_PREFIX.size, self._max_bytes
        return super()._get_size_bounds(tensor, spec, count)

    def _parse_data(self, tensor: dict[str, Any], spec: TensorSpec, shape: tuple[int, ...], path: str) -> NDArray[Any]:
        if self._holds_files(tensor):
            return _decode_base64_files(tensor.get("data"), shape[0], f"{path}.data")
        return super()._parse_data(tensor, spec, shape, path)

    def _is_table(self, document: dict[str, Any]) -> bool:
        return not self._file_inputs and super()._is_table(document)

    # V1 tensors.

    def _map_fields(self, fields: Mapping[str, Field]) -> InferRequest:
        item_shapes = {}
        for spec in self._ragged_specs:
            is_given = spec.name in fields and fields[spec.name].shape[0] <= self._max_rows
            padded = _pad_field(fields[spec.name], spec) if is_given else None
            if padded is not None:
                padded_field, item_shapes[spec.name] = padded
                fields = {**fields, spec.name: padded_field}
        request = self._map_padded_fields(fields)
        request.item_shapes = item_shapes or None
        return request

    def _map_padded_fields(self, fields: Mapping[str, Field]) -> InferRequest:
        if self._file_inputs and len(self._specs) == 1 and fields.keys() == {BASE64_KEY}:
            fields = {self._specs[0].name: fields[BASE64_KEY]}
        has_files = any(_is_base64(fields[name]) for name in self._file_inputs if name in fields)
        needs_files = any(spec.text and spec.name in self._file_inputs for spec in self._specs)
        if not has_files and not needs_files:
            return super()._map_fields(fields)
        return self._map_files_and_values(fields)

    def _map_files_and_values(self, fields: Mapping[str, Field]) -> FileRequest:
        """Decode the files from base64, and the other inputs as in a request without files."""
        names = [name for name in self._inputs if name in self._file_inputs]
        if not fields.keys() >= self._file_inputs:
            raise bad_request(f'inputs: expected {{"{BASE64_KEY}": FILE}} for each of {", ".join(names)}')
        rows = fields[names[0]].shape[0]
        if rows > self._max_rows:
            raise bad_request(f"inputs: got {rows} items, expected at most {self._max_rows}; send several requests")
        files = {
            self._inputs[name]: _decode_base64_files(fields[name].data, rows, f"inputs: '{name}'") for name in names
        }
        request = FileRequest(rows, ((),) * len(self._specs), tuple(files.items()))
        request.file_bytes = {index: content.nbytes for index, content in files.items()}
        request.row_ids = self.decoder.read_row_ids(fields, rows)
        if not self._value_inputs:
            return request

        values = {name: field for name, field in fields.items() if name not in self._file_inputs}
        decoded = self._value_decoder.decode(values, packs=False)
        if decoded.rows != rows:
            raise bad_request(f"inputs: got {decoded.rows} rows of values, expected one for each of the {rows} files")
        shapes = dict(zip(self._value_inputs, decoded.shapes, strict=True))
        request.shapes = tuple(shapes.get(index, ()) for index in range(len(self._specs)))
        request.parts = tuple(replace(part, index=self._value_inputs[part.index]) for part in decoded.parts)
        request.hint = decoded.hint
        return request

    # Outputs.

    def _parse_choices(
        self, document: dict[str, Any], parameters: dict[str, Any]
    ) -> tuple[tuple[RequestedOutput, ...], RequestOptions]:
        outputs, options = super()._parse_choices(document, parameters)
        indices = {choice.index for choice in outputs if choice.signal is None}
        if not indices:  # only signals were requested
            return outputs, options
        return outputs, replace(options, outputs=tuple(sorted(indices)))

    def _parse_outputs(self, document: dict[str, Any], parameters: dict[str, Any]) -> tuple[RequestedOutput, ...]:
        choices = super()._parse_outputs(document, parameters)
        for choice in choices:
            if (choice.member or choice.signal) and not self._can_return_members:
                raise bad_request(
                    f"outputs: '{choice.name}' is not available, because the ensemble's transforms merge only the "
                    "combined outputs; request no member outputs and no disagreement"
                )
            if choice.region_slice and choice.name in self._file_outputs:
                raise bad_request(f"outputs: '{choice.name}' is a file, which cannot be returned in shared memory")
        return choices


def _list_ragged_inputs(config: RuntimeConfig) -> list[TensorSpec]:
    """Return the inputs of a saved ensemble that may have another shape in each record of a request."""
    transforms = config.transforms or ()
    signature = config.request_signature
    can_join_results = not is_batched(transforms) or all(spec.fixed for spec in signature.outputs)
    if not transforms or transforms[0].type != FunctionsOptions.type_name or not can_join_results:
        return []
    tensors = [spec for spec in signature.inputs if not spec.media_types]
    return [spec for spec in tensors if not spec.fixed]


def _is_base64(field: Field) -> bool:
    """Return whether a V1 field holds strings or objects, and not the numbers of a tensor."""
    has_objects = isinstance(field.data, list) and any(isinstance(value, dict) for value in field.data)
    return has_objects or field.datatype is Datatype.BYTES


def _decode_base64_files(data: object, count: int, path: str) -> NDArray[np.uint8]:
    """Convert JSON values to the wire format of BYTES. Each is a string, alone or in an array or a V1 object."""
    if not isinstance(data, list) or len(data) != count:
        raise bad_request(f"{path}: expected an array of {count} base64 strings, or else the files as binary data")
    parts = []
    for item, value in enumerate(data):
        text = value
        if isinstance(value, dict):
            text = value.get(BASE64_KEY)
        elif isinstance(value, list) and len(value) == 1:
            text = value[0]
        try:
            chunks = _decode_base64(text)
        except ValueError:
            raise bad_request(f"{path}: item {item}: expected a file as a base64 string") from None
        parts += [LENGTH_PREFIX.pack(sum(map(len, chunks))), *chunks]
    return np.frombuffer(b"".join(parts), np.uint8)


def _decode_base64(text: object) -> list[bytes]:
    """Return a file in chunks, between which the event loop can take the GIL.

    Raises:
        ValueError: The value is not a string in base64.
    """
    if not isinstance(text, str):
        raise ValueError("not a string")
    chunks = []
    for start in range(0, len(text), _BASE64_CHUNK_CHARACTERS):
        if start and text[start - 1] == "=":
            raise ValueError("data after the padding")
        chunks.append(binascii.a2b_base64(text[start : start + _BASE64_CHUNK_CHARACTERS], strict_mode=True))
    return chunks


def _pad_field(field: Field, spec: TensorSpec) -> tuple[Field, Sequence[Shape]] | None:
    """Return the padded field and the shape of each item, or None if it needs no padding.

    Raises:
        RequestError: 400 if an item is not a tensor of this input, or if the padded tensor is too large.
    """
    items = field.data
    if not isinstance(items, list) or not items or not all(isinstance(item, list | DeferredArray) for item in items):
        return None
    empty = tuple(max(size, 0) for size in spec.shape)
    shapes = [empty if _is_empty(item) else item.shape for item in map(describe_field, items)]
    if len(set(shapes)) == 1 and shapes[0] != empty:
        return None
    for row, shape in enumerate(shapes):
        _check_shape(row, shape, spec)

    padded_shape = (len(items), *(max(1, *sizes) for sizes in zip(*shapes, strict=True)))
    if prod(padded_shape) > MAX_SPLIT_VALUES:
        raise bad_request(
            f"inputs: '{spec.name}': expected at most {MAX_SPLIT_VALUES} values once its rows are padded to one "
            "shape; send several requests"
        )
    filler = {Datatype.BYTES: "", Datatype.BOOL: False}.get(spec.datatype, 0)
    padded = np.full(padded_shape, filler, object)
    for row, (item, shape) in enumerate(zip(items, shapes, strict=True)):
        try:
            padded[row][tuple(map(slice, shape))] = list_elements(item, prod(shape)).reshape(shape)
        except ValueError as error:
            raise bad_request(f"inputs: '{spec.name}': row {row}: {error}") from None
    datatype = describe_field(filler).datatype
    return replace(field, shape=padded_shape, datatype=datatype, data=padded.ravel().tolist()), shapes


def _is_empty(item: Field) -> bool:
    if isinstance(item.data, DeferredArray):
        return item.data.is_empty
    return item.shape == (0,)


def _check_shape(row: int, shape: Shape, spec: TensorSpec) -> None:
    has_rank = len(shape) == len(spec.shape)
    if not has_rank or any(declared not in (-1, size) for size, declared in zip(shape, spec.shape, strict=True)):
        raise bad_request(f"inputs: '{spec.name}': row {row}: got the shape {list(shape)}, expected {list(spec.shape)}")


class JsonColumnReader(LayoutReader):
    """Finds the rows for a signature in which some input has `encoding: JSON`."""

    def __init__(self, specs: Sequence[ItemSpec], max_rows: int) -> None:
        super().__init__(specs, max_rows)
        self._keys = [key for spec in specs for key in list_record_keys(spec)]
        self._json_keys = set(list_json_columns(specs))
        if len(specs) == 1:
            self._order = self._keys

    def find_rows(self, document: Mapping[str, Any]) -> tuple[str, Any]:
        """See `LayoutReader.find_rows`."""
        key, rows = super().find_rows(document)
        try:
            rows = _load(rows)
            if isinstance(rows, dict):
                return key, self._encode_columns(rows)
            if isinstance(rows, list) and rows:
                return key, self._encode_records(self._list_records(key, rows))
        except RecursionError:
            raise bad_request(f"{key}: expected at most {MAX_DEPTH} levels of nesting") from None
        except ValueError as error:
            raise bad_request(f"{key}: {error}") from None
        return key, rows

    def _name_values(self, path: str, rows: object, names: Sequence[str]) -> list[dict[str, Any]]:
        try:
            rows = _load(rows)  # unlike those of a tensor, its rows may differ in length
        except ValueError as error:
            raise bad_request(f"{path}: {error}") from None
        return super()._name_values(path, rows, names)

    def _list_records(self, key: str, rows: list[Any]) -> list[dict[str, Any]]:
        self._check_row_count(key, len(rows))
        if all(isinstance(row, dict) for row in rows):
            return rows
        if len(self._keys) == 1 and key != "dataframe_split":
            return [{self._keys[0]: row} for row in rows]
        if self._order is None or isinstance(rows[0], dict):
            raise bad_request(f"{key}: expected an object for each record")
        return self._name_values(key, rows, self._order)

    def _find_json_names(self, names: Collection[str]) -> set[str]:
        return {name for key, name in find_columns(self._keys, names).items() if key in self._json_keys}

    def _encode_records(self, records: list[dict[str, Any]]) -> list[dict[str, Any]]:
        names = self._find_json_names(set().union(*records))
        for record in records:
            for name in names.intersection(record):
                record[name] = _dump(record[name])
        return records

    def _encode_columns(self, columns: dict[str, Any]) -> dict[str, Any]:
        for name in self._find_json_names(columns):
            values = _load(columns[name])
            if not isinstance(values, list):
                raise bad_request(f"inputs: '{name}': expected an array with one value for each record")
            self._check_row_count("inputs", len(values))
            columns[name] = list(map(_dump, values))
        return columns


def _load(value: Any) -> Any:
    return value.load() if isinstance(value, DeferredArray) else value
