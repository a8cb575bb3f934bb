"""What a measured plan depends on, as one hash that releases agree on.

A field that a release adds counts only where it says something: else each new field would lose every measured plan.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, Field, fields, is_dataclass
from typing import Any

from pydantic import BaseModel
from pydantic_core import PydanticUndefined, to_json

_FIRST_RELEASE_FIELDS = {
    "Combination": {"rule", "predictions", "trim", "model"},
    "Device": {"name", "node", "kind", "type", "memory_bytes", "cores", "uuid", "source", "driver"},
    "MemberSpec": {"name", "model", "weight", "precision", "shadow", "partition", "batch_sizes", "device_kinds"},
    "ModelSource": {"uri", "format", "sha256", "allow_pickle", "secret_name"},
    "Objective": {"goal", "rate", "p99_ms", "request_rows", "node_cost", "move_cost"},
    "Partition": {"objective", "latency_ms"},
    "Point": {"batch_size", "seconds", "memory_bytes", "second_bytes"},
    "Profile": {"digest", "device_type", "precision", "points", "partition"},
    "Quorum": {"min_members", "deadline_ms"},
    "Serving": {
        "timeout_ms",
        "batch_delay_ms",
        "queue_requests",
        "queue_rows",
        "max_body_mib",
        "member_timeout_ms",
        "startup_timeout_ms",
        "drain_ms",
        "quorum",
        "hosting",
    },
    "TensorSpec": {"name", "datatype", "shape", "max_length"},
}
"""The fields of the first release, by class: they count whatever they hold. Never changed."""


def stable_hash(facts: object) -> str:
    """SHA-256 of models, data classes, and collections and plain values of these."""
    return hashlib.sha256(to_json(_to_plain(facts))).hexdigest()


def _to_plain(value: Any, written: Any = MISSING) -> object:
    """Plain data; `written` is the value as its model writes it, e.g. 30 as 30.0 where a field is a float."""
    if isinstance(value, BaseModel):
        written = value.model_dump(mode="json") if written is MISSING else written
        return {name: _to_plain(getattr(value, name), written[name]) for name in _hashed_fields(value)}
    if is_dataclass(value) and not isinstance(value, type):
        return {name: _to_plain(getattr(value, name)) for name in _hashed_fields(value)}
    if isinstance(value, Mapping):
        return {key: _to_plain(inner, MISSING if written is MISSING else written[key]) for key, inner in value.items()}
    if isinstance(value, (list, tuple)):
        return [_to_plain(inner, MISSING if written is MISSING else written[i]) for i, inner in enumerate(value)]
    return value if written is MISSING else written


def _hashed_fields(value: Any) -> list[str]:
    """The fields that count."""
    first = _FIRST_RELEASE_FIELDS.get(type(value).__name__, set())
    return [name for name, default in _field_defaults(value) if name in first or getattr(value, name) != default]


def _field_defaults(value: Any) -> Iterator[tuple[str, object]]:
    """Every field with its default."""
    if isinstance(value, BaseModel):
        for name, field in type(value).model_fields.items():
            default = field.get_default(call_default_factory=True, validated_data={})
            yield name, MISSING if default is PydanticUndefined else default
    else:
        yield from ((field.name, _dataclass_default(field)) for field in fields(value))


def _dataclass_default(field: Field[Any]) -> object:
    return field.default if field.default_factory is MISSING else field.default_factory()
