"""The examples that clients see: in the OpenAPI document, the model configuration and `ensemblectl up`.

An input's `examples` may be rows of the user's data, so an example is synthetic wherever a model allows that. The
exception is a category, because an encoder may reject any value that it was not trained on.
"""

from __future__ import annotations

import json
import math
import re
from base64 import b64encode
from io import BytesIO
from typing import Any, cast

from ensemble_runtime.config.base import DEFAULT_EXAMPLES, ColumnType, Datatype
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.labels import LABEL_PARAMETER, list_optional_labels
from ensemble_runtime.config.member import TensorSpec
from ensemble_runtime.config.runtime_config import RuntimeConfig
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.config.transforms.photo import PhotoOptions

Document = dict[str, Any]
Value = str | float | bool | None

_VARIABLE_LENGTH = 4
"""The size of an example's variable dimensions."""
_MAX_CATEGORY_BYTES = 256
"""`init` puts categories into an input with this `maxBytes`, and free text into a wider one."""
NULL_TEXT = "\uffff"
"""The null of a Text column."""
_PHOTO_SIZE = (64, 64)
_UTC_OFFSET = re.compile(r":\d\d(\.\d+)?(Z|[+-]\d\d(:?\d\d)?)$")


def has_named_columns(spec: TensorSpec) -> bool:
    """Return whether a record has a key for each value of this input."""
    return spec.columns is not None and len(spec.shape) == 1


def can_build_example(config: RuntimeConfig, max_values: int) -> bool:
    """Return whether each input has an example with at most `max_values` values. No file but a photo has one."""
    takes_photos = any(transform.type == PhotoOptions.type_name for transform in (config.transforms or ())[:1])
    for spec in config.request_signature.inputs:
        if spec.media_types and not takes_photos:
            return False
        if not spec.media_types and math.prod(_get_example_shape(spec)) > max_values:
            return False
    return True


def build_v2_example(config: RuntimeConfig) -> Document:
    """Return a V2 request with one row. Check `can_build_example` first."""
    tensors = []
    for spec in config.request_signature.inputs:
        if spec.media_types:
            tensor = {"datatype": Datatype.BYTES.value, "shape": [1], "data": [_encode_gray_photo()]}
        else:
            shape = [1, *_get_example_shape(spec)]
            tensor = {"datatype": spec.datatype.value, "shape": shape, "data": _list_values(spec, config)}
        tensors.append({"name": spec.name, **tensor})
    return _add_label_parameter({"inputs": tensors}, config)


def build_v1_example(config: RuntimeConfig) -> Document:
    """Return a V1 request with one record, whose keys are columns or inputs. Check `can_build_example` first."""
    record: Document = {}
    for spec in config.request_signature.inputs:
        if spec.media_types:
            record[spec.name] = {"b64": _encode_gray_photo()}
        elif spec.is_json:
            values = map(_parse_json_example, _list_values(spec, config))
            record |= dict(zip(spec.columns or (spec.name,), values, strict=True))
        elif has_named_columns(spec):
            record |= _name_values(spec, _list_values(spec, config))
        else:
            record[spec.name] = _nest_values(_list_values(spec, config), _get_example_shape(spec))
    return _add_label_parameter({"instances": [record]}, config)


def _parse_json_example(text: Value) -> object:
    try:
        return json.loads(str(text))
    except ValueError:  # a synthetic text
        return text


def has_visible_examples(spec: TensorSpec) -> bool:
    """Return whether the model configuration and the web UI show an input's own `examples`."""
    return bool(spec.examples) and spec.public_examples is not False


def list_configuration_examples(spec: TensorSpec, config: RuntimeConfig) -> list[str]:
    """Return an input's `examples` for the model configuration, or synthetic values if they are marked private.

    Without `publicExamples`, the list is complete, because `bench URL` reads it.
    """
    if has_visible_examples(spec) or not spec.examples:
        return list(spec.examples)
    return _list_public_texts(spec, config, max(len(spec.examples), len(spec.columns or ())))


def list_column_types(spec: TensorSpec) -> tuple[ColumnType, ...]:
    """Return the type of each of an input's `columns`. Without `columnTypes`, its datatype decides."""
    if spec.column_types:
        return spec.column_types
    number_type = ColumnType.FLOAT if spec.datatype.fractions else ColumnType.INTEGER
    other_types = {Datatype.BYTES: ColumnType.STRING, Datatype.BOOL: ColumnType.BOOLEAN}
    return (other_types.get(spec.datatype, number_type),) * len(spec.columns or ())


def _add_label_parameter(request: Document, config: RuntimeConfig) -> Document:
    if not list_optional_labels(config):
        return request
    return request | {"parameters": {LABEL_PARAMETER: True}}


def _get_example_shape(spec: TensorSpec) -> list[int]:
    return [min(spec.max_length, _VARIABLE_LENGTH) if size == -1 else size for size in spec.shape]


def _nest_values(values: list[Value], shape: list[int]) -> object:
    nested: list[Any] = values
    for size in reversed(shape):
        nested = [nested[start : start + size] for start in range(0, len(nested), size)]
    return nested[0]


def _name_values(spec: TensorSpec, values: list[Value]) -> Document:
    record: Document = {}
    for name, column_type, value in zip(spec.columns or (), list_column_types(spec), values, strict=True):
        record[name] = _restore_type(value, column_type)
    return record


def _restore_type(element: Value, column_type: ColumnType) -> Value:
    """Return an element of a tensor as a record has it. A saved function gets that value without a conversion."""
    if element == (NULL_TEXT if column_type is ColumnType.TEXT else ""):
        return None
    if column_type is ColumnType.BOOLEAN and element is not None:
        return element in (1, "1", "true")
    if isinstance(element, str) and column_type in (ColumnType.INTEGER, ColumnType.FLOAT):
        return cast("Value", _parse_json_example(element))
    return element


def _list_values(spec: ItemSpec, config: RuntimeConfig) -> list[Value]:
    """Return one row of an input in row-major order, as values of its datatype."""
    texts = _list_public_texts(spec, config, math.prod(_get_example_shape(spec)))
    return [_parse_value(text, spec) for text in texts]


def _list_public_texts(spec: TensorSpec, config: RuntimeConfig, count: int) -> list[str]:
    """Return the first values of an input's rows, in the spelling of `examples`."""
    column_types = list_column_types(spec)
    may_show_categories = spec.public_examples is None and not _has_real_examples(config)
    texts = []
    for position in range(count):
        column_type = column_types[position % len(column_types)] if column_types else None
        example = spec.examples[position % len(spec.examples)] if spec.examples else ""
        is_public = bool(spec.public_examples and spec.examples)
        if is_public or (may_show_categories and _may_be_category(example, column_type, spec)):
            texts.append(example)
        else:
            texts.append(_make_synthetic_value(column_type, spec, example))
    return texts


def _has_real_examples(config: RuntimeConfig) -> bool:
    """Return whether a member needs real rows as its examples: a Python class, or a tokenizer that is profiled."""
    for member in config.members:
        has_tokenizer = member.prepare is not None and format_info(member.prepare.format).is_tokenizer
        if has_tokenizer or format_info(member.model.format).runs_code:
            return True
    return False


def _may_be_category(example: str, column_type: ColumnType | None, spec: TensorSpec) -> bool:
    if not example or column_type in (ColumnType.DATE, ColumnType.TIMESTAMP):
        return False
    if spec.text:
        is_free_text = spec.column_types is not None and spec.itemsize > _MAX_CATEGORY_BYTES
        return not is_free_text
    return float(example).is_integer()  # an encoder of the floats 1.0 and 2.0 leaves its column a Float


def _make_synthetic_value(column_type: ColumnType | None, spec: TensorSpec, example: str) -> str:
    """Return a value in the spelling of `examples`. A column's number is positive, so that it has a logarithm."""
    if not spec.text:
        if column_type is None:
            return "0"
        is_float = column_type is ColumnType.FLOAT and spec.datatype.fractions
        return DEFAULT_EXAMPLES[ColumnType.FLOAT if is_float else ColumnType.INTEGER][0]
    text = DEFAULT_EXAMPLES[column_type or ColumnType.STRING][0]
    if column_type is ColumnType.TIMESTAMP and _UTC_OFFSET.search(example):
        text += "+00:00"  # pandas cannot compare timestamps with and without a time zone
    return text[: spec.itemsize]


def _parse_value(text: str, spec: TensorSpec) -> Value:
    if spec.text:
        return text
    if spec.datatype is Datatype.BOOL:
        return bool(int(text))
    if not spec.datatype.fractions:
        return int(text)
    number = float(text or "nan")
    if not math.isfinite(number):
        return None
    is_exact_integer = number.is_integer() and abs(number) < 2**53
    return int(number) if is_exact_integer else number


def _encode_gray_photo() -> str:
    """Return a PNG file in base64."""
    from PIL import Image  # other ensembles are spared its import

    file = BytesIO()
    Image.new("RGB", _PHOTO_SIZE, "gray").save(file, "PNG")
    return b64encode(file.getvalue()).decode()
