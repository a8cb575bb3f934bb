"""Makes the example that clients see for a column of JSON values. It has none of the sample's values. Pure."""

from __future__ import annotations

from typing import Any

from ensemble_runtime.config.base import DEFAULT_EXAMPLES
from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.data.tables.file_values import FileContent
from ensemble_runtime.data.tables.json_values import dump_json
from ensemble_runtime.data.tables.value_types import FILE_KIND, SEQUENCE_KINDS, ValueType

_MAX_KEYS = 32
"""More keys are probably data, which may be private."""
_SCALARS = {
    "bool": True,
    "float": 0.5,
    "str": DEFAULT_EXAMPLES["Text"][0],
    "date": DEFAULT_EXAMPLES["Date"][0],
    "Period": DEFAULT_EXAMPLES["Date"][0],
    "datetime": DEFAULT_EXAMPLES["Timestamp"][0],
    "Timestamp": DEFAULT_EXAMPLES["Timestamp"][0],
    "time": "09:30:00",
    "timedelta": "PT1H",
    "Timedelta": "PT1H",
    "UUID": "00000000-0000-0000-0000-000000000000",
    "bytes": b"",
    FILE_KIND: FileContent(b"", "NAME"),
}


def make_json_example(value_type: ValueType | None) -> str:
    """Return a synthetic value of a type, as JSON."""
    text = str(dump_json(_make_value(value_type)))
    return text if len(text) <= TEXT_BYTES else "null"


def _make_value(value_type: ValueType | None) -> Any:
    if value_type is None:
        return None
    fields = {key: _make_value(child) for key, child in value_type.fields}
    if value_type.kind == "dict":
        has_data_as_keys = len(fields) > _MAX_KEYS
        return {} if has_data_as_keys else fields
    if value_type.kind in SEQUENCE_KINDS:
        length = 2 if value_type.kind in ("tuple", "Interval") else 1
        return list(fields.values()) or [_make_value(value_type.items)] * length
    return _SCALARS.get(value_type.kind, 1)
