"""The data for the web UI's form: the keys of a record, and the first record or row of a user's file.

The value of a key travels as the text of its JSON, because a browser would round a large integer.
"""

from __future__ import annotations

import csv
import json
import math
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from io import BytesIO, StringIO
from itertools import chain
from typing import Any, NamedTuple

import numpy as np

from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.config.base import DEFAULT_EXAMPLES, ColumnType, Datatype
from ensemble_runtime.config.example_requests import (
    NULL_TEXT,
    has_named_columns,
    has_visible_examples,
    list_column_types,
    list_configuration_examples,
)
from ensemble_runtime.config.record_columns import list_record_keys, order_columns
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.config.transforms.spec import name_record_results
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.data.tables.csv.reader import limit_request_columns, read_table
from ensemble_runtime.data.tables.decoding import decode_lines
from ensemble_runtime.data.tables.file_records import KnownColumns, read_csv_request
from ensemble_runtime.data.tables.parsing import NULL_WORDS, Warn
from ensemble_runtime.data.tables.sent_requests import ROW_KEYS, Record, RequestReader, load_json_exactly
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError
from ensemble_runtime.server.gateway.errors import bad_request

MAX_FILE_BYTES = 2**20
_MAX_KEYS = 2048
"""A wider table gets one field for each input."""
_MAX_EXAMPLES = 16
_MAX_EXAMPLE_VALUES = 1024
_SOURCE = "the file"
_KINDS = {ColumnType.FLOAT: "number", ColumnType.INTEGER: "number", ColumnType.BOOLEAN: "boolean"}
_NUMBER_CELL = re.compile(r"[-+\u2212]?[\d.,]*(e[-+]?\d+)?|true|false", re.IGNORECASE)
_DECIMAL_COMMA_CELL = re.compile(r"[-+\u2212]?\d+(,\d+)?")


class _Key(NamedTuple):
    """A key of a record."""

    name: str
    kind: str
    """The field that the form shows: "number", "text", "boolean", "JSON", "file" or "omitted"."""
    type: str = ""
    examples: Sequence[str] = ()
    synthetic: str = ""
    """If the examples are only placeholders, the `ColumnType` of the random values that may replace them."""


def describe_record(config: RuntimeConfig) -> dict[str, Any]:
    """Return the keys of a record. They are None for an ensemble whose clients send tensors."""
    inputs = config.request_signature.inputs
    takes_pixels = len(inputs[0].shape) == 3  # only the form for tensors loads an image into such an input
    has_columns = any(map(has_named_columns, inputs))
    is_table = has_columns and not takes_pixels and len(_list_key_names(inputs)) <= _MAX_KEYS
    if not is_table and name_record_results(config) is None:
        return {"keys": None}

    keys: dict[str, _Key] = {}
    for spec in inputs:
        keys |= {key.name: key for key in _list_keys(spec, config)}
    described = [keys[name] for name in _list_key_names(inputs)]
    for spec in inputs:
        described += [_Key(name, "omitted") for name in spec.json_only_keys or ()]
    return {"keys": [key._asdict() for key in described]}


def _list_key_names(inputs: Sequence[TensorSpec]) -> list[str]:
    return order_columns(inputs) or list(chain.from_iterable(map(list_record_keys, inputs)))


def _list_keys(spec: ItemSpec, config: RuntimeConfig) -> Iterator[_Key]:
    if spec.media_types:
        yield _Key(spec.name, "file")
        return
    if not has_named_columns(spec):
        yield _describe_array(spec)
        return
    names = list_record_keys(spec)
    cells = list_configuration_examples(spec, config)
    for position, (name, column_type) in enumerate(zip(names, list_column_types(spec), strict=True)):
        kind = "JSON" if spec.is_json else _KINDS.get(column_type, "text" if spec.text else "number")
        defaults = DEFAULT_EXAMPLES[ColumnType.INTEGER if kind == "number" else column_type]
        texts = cells[position :: len(names)][:_MAX_EXAMPLES] or defaults
        examples = [_spell_example(text, kind, column_type) for text in texts]
        has_own_type = spec.column_types is not None and not spec.is_json
        is_synthetic = column_type in _KINDS and not has_visible_examples(spec)
        synthetic = column_type.value if is_synthetic else ""
        yield _Key(name, kind, column_type.value if has_own_type else "", examples, synthetic)


def _describe_array(spec: ItemSpec) -> _Key:
    """Describe an input without named columns. Its example is an array of zeros or texts."""
    if spec.is_json:
        return _Key(spec.name, "JSON", examples=["null"])
    shape = [min(spec.max_length, _MAX_EXAMPLES) if size < 0 else size for size in spec.shape]
    kind = "JSON" if shape else {Datatype.BYTES: "text", Datatype.BOOL: "boolean"}.get(spec.datatype, "number")
    if math.prod(shape) > _MAX_EXAMPLE_VALUES:
        return _Key(spec.name, kind)
    values = np.full(shape, DEFAULT_EXAMPLES[ColumnType.TEXT][0]) if spec.text else np.zeros(shape, spec.numpy)
    types = {"f": ColumnType.FLOAT.value, "b": ColumnType.BOOLEAN.value, "U": ""}
    synthetic = types.get(values.dtype.kind, ColumnType.INTEGER.value)
    return _Key(spec.name, kind, examples=[json.dumps(values.tolist())], synthetic=synthetic)


def _spell_example(text: str, kind: str, column_type: ColumnType) -> str:
    """Return the JSON of a cell of `examples`."""
    is_null = text == (NULL_TEXT if column_type is ColumnType.TEXT else "")
    if is_null:
        return "null"
    if kind == "boolean":
        return json.dumps(text in ("true", "1", "1.0"))
    if kind != "text":
        with suppress(ValueError):  # a synthetic text stands for JSON, and "nan" for a number
            return json.dumps(json.loads(text), ensure_ascii=False)
    return "null" if kind == "number" else json.dumps(text, ensure_ascii=False)


def read_first_record(raw: bytes, inputs: Sequence[ItemSpec]) -> dict[str, Any]:
    """Return the keys and values of the first record in JSON, JSON lines, a table or a pasted row, and any warnings.

    Raises:
        RequestError: 400 if it is malformed or ambiguous.
    """
    warnings: list[str] = []
    try:
        text = "".join(decode_lines(BytesIO(raw), _SOURCE))
        is_json = text.lstrip().startswith(("{", "["))
        record = _read_json(text, inputs) if is_json else _read_csv(text, inputs, warnings.append)
    except DataError as error:
        raise bad_request(error.message[:1000]) from None
    return {"record": [(name, _spell_value(value)) for name, value in record.items()], "warnings": warnings}


def _spell_value(value: object) -> str:
    """Return readable JSON. Only a lone surrogate is escaped, because it has no UTF-8."""
    return json.dumps(value, ensure_ascii=False).encode(errors="backslashreplace").decode()


def _read_json(text: str, inputs: Sequence[ItemSpec]) -> Record:
    """Read a request, or what its `instances` would hold, or one record."""
    try:
        _, end = json.JSONDecoder().raw_decode(text.lstrip())  # in JSON lines, further values follow
        document = load_json_exactly(text.lstrip()[:end].encode())
    except (ValueError, RecursionError) as error:
        raise DataError(f"{_SOURCE} is not valid JSON: {error}") from None

    names = _list_key_names(inputs)
    if isinstance(document, list):
        has_rows = any(isinstance(row, dict | list) for row in document[:1])
        document = {"instances": document if has_rows else [document]}
    elif document.keys() >= {"columns", "data"} and "columns" not in names:
        document = {"dataframe_split": document}
    elif ROW_KEYS.difference(names).isdisjoint(document):
        return dict(document)
    with suppress(KeyError, TypeError):
        return _read_v2_request(document["inputs"], inputs)
    return RequestReader(names).read(json.dumps(document).encode(), MAX_FILE_BYTES).records[0]


def _read_v2_request(tensors: Any, inputs: Sequence[ItemSpec]) -> Record:
    """Raise KeyError or TypeError unless these are the tensors of a table."""
    data = {tensor["name"]: tensor["data"] for tensor in tensors}
    record: Record = {}
    for spec in inputs:
        values = np.array(data[spec.name], object).ravel().tolist()
        record.update(zip(list_record_keys(spec), values, strict=False))
    return record


def _read_csv(text: str, inputs: Sequence[ItemSpec], warn: Warn) -> Record:
    """Read a table as `ensemblectl predict` does. Its columns get the spelling of the keys that they match."""
    names = _list_key_names(inputs)
    is_one_line = len(text.strip().splitlines()) == 1
    known = _list_known_columns(inputs)
    if is_one_line:
        text = _add_header(text.strip("\r\n"), names, known, warn)
    record = read_csv_request(text.encode(), _SOURCE, MAX_FILE_BYTES, warn, known)[0]

    keys = {column: name for name, column in find_columns(names, record).items()}
    if not keys:
        raise DataError(f"{_SOURCE}: no column has the name of a key, such as '{names[0]}'; add a header line")
    json_inputs = [spec for spec in inputs if spec.is_json]
    json_keys = set(chain.from_iterable(map(list_record_keys, json_inputs)))
    named = {keys.get(column, column): value for column, value in record.items()}
    for name in json_keys.intersection(named):
        with suppress(TypeError, ValueError, RecursionError):  # the cell is a plain value
            named[name] = json.loads(named[name])
    return named


def _add_header(row: str, names: Sequence[str], known: KnownColumns, warn: Warn) -> str:
    """Return a table for a row whose cells are in the order of the keys."""
    delimiter, cells = _split_row(row)
    if len(cells) != len(names):
        cells = _select_cells(cells, names, known, warn)
    table = StringIO()
    table.write(f"sep={delimiter}\n")
    csv.writer(table, delimiter=delimiter).writerows([names, cells])
    return table.getvalue()


def _split_row(row: str) -> tuple[str, list[str]]:
    """Return the delimiter and the cells. Spaces separate numbers with decimal commas, as in "6,1 2,8"."""
    words = [word.removesuffix(",") for word in row.split()]
    has_cell_separator = "\t" in row or row.rstrip().endswith(",")
    has_spaced_numbers = len(words) > 1 and all(map(_DECIMAL_COMMA_CELL.fullmatch, words))
    if has_spaced_numbers and not has_cell_separator:
        return ";", words
    delimiter = next((character for character in "\t;," if character in row), " ")
    if delimiter == " ":
        return delimiter, words
    return delimiter, next(csv.reader([row], delimiter=delimiter, skipinitialspace=True))


def _select_cells(cells: list[str], names: Sequence[str], known: KnownColumns, warn: Warn) -> list[str]:
    """Return the first run of cells that suits the keys. A row of the user's table often has an ID or a label too."""
    remedy = "paste it with its header line"
    number_keys = set(known.numbers)
    number_positions = [position for position, name in enumerate(names) if name in number_keys]
    can_be_number = [_can_be_number(cell.strip()) for cell in cells[: _MAX_KEYS * 2]]
    for start in range(len(can_be_number) - len(names) + 1):
        if all(can_be_number[start + position] for position in number_positions):
            end = start + len(names)
            ignored = ", ".join(f"'{cell}'" for cell in [*cells[:start], *cells[end:]])[:200]
            taken = f"cells {start + 1} to {end} of {len(cells)}"
            warn(f"The form took {taken}, and ignored {ignored}. For others, {remedy}.")
            return cells[start:end]
    raise DataError(f"the row: got {len(cells)} cells, expected {len(names)}; {remedy}")


def _can_be_number(cell: str) -> bool:
    return cell in NULL_WORDS or _NUMBER_CELL.fullmatch(cell) is not None


def _list_known_columns(inputs: Sequence[ItemSpec]) -> KnownColumns:
    texts = {}
    numbers = []
    dates = []
    for spec in filter(has_named_columns, inputs):
        for name, column_type in zip(list_record_keys(spec), list_column_types(spec), strict=True):
            if column_type in _KINDS or not spec.text:
                numbers.append(name)
            else:
                texts[name] = (spec.literal_values or {}).get(name, ())
            if column_type in (ColumnType.DATE, ColumnType.TIMESTAMP):
                dates.append(name)
    return KnownColumns(texts, numbers, dates)


def read_first_row(raw: bytes, inputs: Sequence[TensorSpec]) -> dict[str, Any]:
    """Read a table as `ensemblectl predict` does, and return its first row's values by input, and any warnings.

    Raises:
        RequestError: 400 if the table is malformed or does not match the inputs.
    """
    warnings: list[str] = []
    try:
        schema = TableSchema(inputs, warn=warnings.append)
        text = "".join(decode_lines(BytesIO(raw), "table"))
        table = read_table(
            text, "table", warn=warnings.append, schema=schema, max_columns=limit_request_columns(inputs)
        )
        arrays = schema.to_inputs(table)
    except DataError as error:
        raise bad_request(error.message) from None
    return {"inputs": {name: array[:1].ravel().tolist() for name, array in arrays.items()}, "warnings": warnings}
