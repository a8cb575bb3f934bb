"""Records the Python types within a column of JSON values, which the server restores.

Flat columns and rectangular arrays are tensors. Any other value travels as JSON, which has no date, tuple or set. The
example that clients see for such a column is made from its types, and has none of the sample's values.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import timezone
from itertools import chain
from pathlib import Path, PurePath
from typing import Any

import numpy as np
import pandas

from ensemble_runtime.config.base import DEFAULT_EXAMPLES
from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.data.tables.file_values import MAX_FILE_BYTES, FileContent
from ensemble_runtime.data.tables.json_values import MAX_DEPTH, dump_json, spell_key
from ensemble_runtime.data.tables.value_types import FILE_KIND, RESTORED_KINDS, SEQUENCE_KINDS, Null, ValueType
from ensemblectl.saving.errors import SaveError

_JSON_KINDS = {"bool", "int", "float", "str", "list", "dict"}
_WIDER_KINDS = {
    frozenset(("int", "Decimal")): "Decimal",
    frozenset(("datetime", "Timestamp")): "Timestamp",
    frozenset(("timedelta", "Timedelta")): "Timedelta",
    frozenset(("list", "tuple")): "list",
    frozenset(("list", "ndarray")): "ndarray",
}
_MAX_POSITIONS = 16
"""A longer sequence is not a tuple of fields."""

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


def identify_null(value: object) -> Null | None:
    """Return which object for a missing value this is, or None for any other value."""
    if value is None:
        return "None"
    if value is pandas.NA or value is pandas.NaT:
        return "NA" if value is pandas.NA else "NaT"
    return "NaN" if isinstance(value, float | np.floating) and math.isnan(value) else None


def name_time_zone(place: str, zone: Any) -> str:
    """Return the name from which the server can restore a time zone, which not every class of them has."""
    with suppress(TypeError):
        return str(pandas.api.types.pandas_dtype(f"datetime64[ns, {zone}]").tz)
    offset = zone.utcoffset(None)
    if offset is None:
        raise SaveError(f"{place}: its time zone has no IANA name; set one, as in `.dt.tz_convert('Europe/Paris')`")
    return str(timezone(offset))


def describe_values(place: str, values: Sequence[Any], levels: int = MAX_DEPTH) -> ValueType:
    """Return the type of all values at one place.

    Raises:
        SaveError: JSON cannot hold them, or cannot distinguish their types.
    """
    present = [value for value in values if identify_null(value) is None]
    if any(isinstance(value, Path) for value in present):  # an empty string then stands for no file
        present = [value for value in present if not _is_empty_text(value)]
    nulls = set(filter(None, map(identify_null, values)))
    kind = _choose_kind(place, present)
    children = _describe_children(place, present, levels)
    if kind == "ndarray":
        children["row_shape"] = next(value.shape[1:] for value in present if isinstance(value, np.ndarray))
    value_type = ValueType(
        kind=kind,
        detail=_find_detail(place, kind, present),
        null="None" if "None" in nulls else min(nulls, default="None"),
        keeps_nan=kind in ("", "int", "float", "numpy") or "NaN" in nulls,
        **children,
    )
    if value_type.has_files and not kind:
        raise SaveError(f"{place} mixes files in a list or a mapping with other types; use one form in all records")
    return value_type


def _is_empty_text(value: object) -> bool:
    return isinstance(value, str) and not value


def find_common_suffix(place: str, paths: Sequence[PurePath]) -> str:
    """Return the commonest suffix by which a library recognizes the format, such as .jpg or .nii.gz.

    Raises:
        SaveError: A path is not a file.
    """
    suffixes = Counter[str]()
    for path in paths:
        if not Path(path).is_file():
            raise SaveError(f"{place}: {path} is not a file")
        suffixes["".join(path.suffixes[-2:]) if path.suffix == ".gz" else path.suffix] += 1
    return suffixes.most_common(1)[0][0]


def _describe_children(place: str, values: Sequence[Any], levels: int) -> dict[str, Any]:
    mappings = [value for value in values if isinstance(value, Mapping)]
    sequences = [value for value in values if _find_kind(value) in SEQUENCE_KINDS]
    if (mappings or sequences) and not levels:
        raise SaveError(f"{place[:80]}: expected at most {MAX_DEPTH} levels of nesting")

    children: dict[str, Any] = {}
    if mappings:
        children |= _describe_mappings(place, mappings, levels - 1)
    if sequences:
        children |= _describe_sequences(place, sequences, levels - 1)
    return children


def _find_kind(value: Any) -> str:
    if isinstance(value, Mapping):
        return "dict"
    if isinstance(value, Path):
        return FILE_KIND
    if isinstance(value, np.str_):
        return "str"
    return "numpy" if isinstance(value, np.generic) else type(value).__name__


def _choose_kind(place: str, values: Sequence[Any]) -> str:
    kinds = set(map(_find_kind, values))
    unknown = kinds - _JSON_KINDS - RESTORED_KINDS
    if unknown:
        raise SaveError(
            f"{place} holds a {min(unknown)}, expected numbers, strings, dates, None, lists or mappings; a file is a "
            "pathlib.Path"
        )
    if len(kinds) > 1:
        kinds = {_find_kind(value.item() if isinstance(value, np.generic) else value) for value in values}
    if len(kinds) == 1:
        return kinds.pop()
    if kinds <= _JSON_KINDS:
        return ""
    if frozenset(kinds) not in _WIDER_KINDS:
        raise SaveError(f"{place} mixes the types {' and '.join(sorted(kinds))}; convert it to one, as `astype` does")
    return _WIDER_KINDS[frozenset(kinds)]


def _find_detail(place: str, kind: str, values: Sequence[Any]) -> str:
    if kind in ("numpy", "ndarray"):
        return _name_common_dtype(values)
    if kind in ("datetime", "Timestamp"):
        has_one_zone = len({str(value.tzinfo) for value in values}) == 1 and values[0].tzinfo is not None
        return name_time_zone(place, values[0].tzinfo) if has_one_zone else ""
    if kind == FILE_KIND:
        return _find_nested_suffix(place, values)
    if kind == "Period":
        return str(values[0].freqstr)
    return str(values[0].closed) if kind == "Interval" else ""


def _name_common_dtype(values: Sequence[Any]) -> str:
    arrays = [value for value in values if hasattr(value, "dtype")]
    filled = [array for array in arrays if array.size]
    dtype = np.result_type(*{array.dtype for array in filled or arrays})
    is_text = dtype.kind == "U"  # NumPy would pad each text of a request to the longest, or cut it off
    return "object" if is_text else str(dtype)


def _find_nested_suffix(place: str, paths: Sequence[Path]) -> str:
    """Like `find_common_suffix`, for files that the stored requests hold as JSON."""
    suffix = find_common_suffix(place, paths)
    if max(path.stat().st_size for path in paths) > MAX_FILE_BYTES:
        limit = f"expected at most {MAX_FILE_BYTES >> 20} MiB in an optional or nested file"
        raise SaveError(f"{place}: {limit}; use smaller ones in `data`, or give each a key that every record has")
    return suffix


def _list_items(sequence: Any) -> list[Any]:
    if isinstance(sequence, pandas.Interval):
        return [sequence.left, sequence.right]
    is_numeric = isinstance(sequence, np.ndarray) and sequence.dtype.kind in "biuf"
    return [] if is_numeric else list(sequence)  # the dtype describes numbers


def _describe_sequences(place: str, sequences: Sequence[Any], levels: int) -> dict[str, Any]:
    rows = list(map(_list_items, sequences))
    items = [item for row in rows for item in row]
    lengths = set(map(len, rows))
    is_short = len(lengths) == 1 and max(lengths) <= _MAX_POSITIONS
    is_mixed = len({_find_kind(item) for item in items if identify_null(item) is None}) > 1
    has_fields = is_short and (is_mixed or isinstance(sequences[0], tuple))  # such as (date, amount)
    if not has_fields:
        return {"items": describe_values(f"{place}[]", items, levels)}
    columns = dict(enumerate(zip(*rows, strict=True)))
    return _describe_fields(place, columns, levels, may_have_others=True)


def _describe_mappings(place: str, mappings: Sequence[Mapping[Any, Any]], levels: int) -> dict[str, Any]:
    values_by_key: dict[Any, list[Any]] = {}
    for mapping in mappings:
        for key, value in mapping.items():
            values_by_key.setdefault(key, []).append(value)
    keys = None
    if not all(isinstance(key, str) for key in values_by_key):
        keys = describe_values(f"{place}: a key", list(values_by_key), levels)

    # Keys that vary are data, as in prices by product. The few values under each then show too little of the type.
    has_rare_keys = all(2 * len(values) <= len(mappings) for values in values_by_key.values())
    if has_rare_keys:
        common = _find_common_type(place, values_by_key, levels)
        if common is not None:
            return {"keys": keys, "items": common}
    has_varying_keys = any(len(mapping) < len(values_by_key) for mapping in mappings)
    may_have_others = has_varying_keys and not has_rare_keys
    return {"keys": keys, **_describe_fields(place, values_by_key, levels, may_have_others=may_have_others)}


def _find_common_type(place: str, values_by_key: Mapping[Any, Sequence[Any]], levels: int) -> ValueType | None:
    values = list(chain.from_iterable(values_by_key.values()))
    if len({_find_kind(value) for value in values if identify_null(value) is None}) > 1:
        return None
    with suppress(SaveError):  # they differ further down
        return describe_values(place, values, levels)
    return None


def _describe_fields(
    place: str, values_by_key: Mapping[Any, Sequence[Any]], levels: int, *, may_have_others: bool
) -> dict[str, Any]:
    """Return the type under each key. If all have the same, it may also be that of other keys."""
    types = {}
    for key, values in values_by_key.items():
        types[spell_key(key)] = describe_values(f"{place}.{key}", values, levels)
    distinct = set(types.values())
    if may_have_others and len(distinct) == 1:
        return {"items": distinct.pop()}
    if types and all(value_type.kind == FILE_KIND for value_type in distinct):
        # The function may open every value, so a string under another key must not reach it.
        return {"fields": tuple(types.items()), "items": ValueType(kind=FILE_KIND)}
    return {"fields": tuple(types.items())}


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
