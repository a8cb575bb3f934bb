"""Matches a call within `predict` to a planned one. `save` and the server share these rules. Pure."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType
from ensemble_runtime.data.tables.frame_columns import NUMBERS_SUFFIX, Column
from ensemble_runtime.data.tables.frames import get_null, list_categories
from ensemble_runtime.programs.functions.inputs.record_arguments import is_null
from ensemble_runtime.programs.functions.layout import Form, Leaf, MemberLayout, PlannedCall
from ensemble_runtime.programs.functions.structures import find_form, flatten_arguments, list_plain_arrays, to_array

_NUMBER_KINDS = "biuf"


def bind_arguments(call: PlannedCall, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
    """Return the arguments as a preprocessing function would, without the call's `options`.

    Raises:
        TypeError: The options differ, or a positional argument has no name.
    """
    for name, value in call.options.items():
        given = kwargs.get(name, call)
        if not _is_constant(given) or given != value:
            raise TypeError(f"got another `{name}` than for the sample")
    keywords = {name: value for name, value in kwargs.items() if name not in call.options}
    if keywords:
        if len(args) > len(call.parameters):
            raise TypeError("got positional arguments without names beside keywords")
        return dict(zip(call.parameters, args, strict=False)) | keywords
    is_unambiguous = len(args) == 1 and not isinstance(args[0], tuple | Mapping)
    return args[0] if is_unambiguous else args


def _is_constant(value: Any) -> bool:
    if type(value) is tuple:
        return all(map(np.isscalar, value))
    return value is None or np.isscalar(value)


def check_leaves(member: MemberLayout, arguments: Any) -> None:
    """Check what the rows of some arguments would not show.

    Raises:
        TypeError: The member would get another type or fewer digits than the original model, or cut off a gradient.
    """
    leaves = list_plain_arrays(member.arguments.structure, arguments)
    if leaves is None:
        leaves = flatten_arguments(arguments)[1] if find_form(arguments) is None else [arguments]
    if needs_gradients(leaves):
        raise TypeError("a gradient would have to cross the call")
    if member.arguments.is_serialized:
        return
    for leaf, value in zip(member.arguments.leaves, leaves, strict=False):
        if find_form(value) is not leaf.form:
            raise TypeError(f"got a {type(value).__name__}, unlike for the sample")
        has_dtype = leaf.form in (Form.ARRAY, Form.SPARSE, Form.TORCH) and member.call.float_dtype is None
        if has_dtype and not np.can_cast(_get_dtype(value), leaf.dtype):
            raise TypeError(f"got {value.dtype}, expected {leaf.dtype}")
        if leaf.form is Form.FRAME:
            _check_columns(leaf, value)


def _check_columns(leaf: Leaf, frame: Any) -> None:
    """The member gets a DataFrame with the sample's dtypes and nulls, so the function's must have those too."""
    dtypes = frame.dtypes.tolist()
    if not leaf.columns:
        if any(dtype.kind not in _NUMBER_KINDS for dtype in dtypes):
            raise TypeError("got a column that is not numeric")
        return

    for column, dtype in zip(leaf.columns, dtypes, strict=False):
        holds_numbers = column.tensor.endswith(NUMBERS_SUFFIX) and column.dtype not in ("category", "object")
        if holds_numbers and dtype.kind in _NUMBER_KINDS:
            continue
        if _name_family(dtype) != _name_family(column.dtype):
            raise TypeError(f"got {dtype} for '{column.name}', expected {column.dtype}")
        if column.dtype == "object" and not _has_equal_objects(column, frame[column.name].tolist()):
            raise TypeError(f"got another type or another null for '{column.name}' than for the sample")
        has_fixed_categories = column.categories is not None and not column.extends_categories
        if has_fixed_categories and dtype.categories.tolist() != list(list_categories(column)):
            raise TypeError(f"got other categories for '{column.name}' than for the sample")


def _name_family(dtype: Any) -> str:
    """Return the name of a dtype without its unit, its time zone and its storage."""
    return str(dtype).partition("[")[0]


def _has_equal_objects(column: Column, values: list[Any]) -> bool:
    """Return whether objects keep their type. An imputer, for one, treats None and NaN differently."""
    is_text = column.type is ColumnType.TEXT and column.value_type is None
    for value in values:
        if is_null(value):
            if type(value) is not type(get_null(column)):
                return False
        elif column.value_type is None and isinstance(value, str) != is_text:
            return False
    return True


def _get_dtype(value: Any) -> Any:
    """The `values` of a DataFrame with numbers and Booleans are objects, which libraries read as numbers."""
    is_plain = isinstance(value.dtype, np.dtype) and not value.dtype.hasobject
    return value.dtype if is_plain else to_array(value).dtype


def needs_gradients(leaves: Sequence[Any]) -> bool:
    """Return whether some tensor stems from an input that requires a gradient.

    Weights do not count, because code without `no_grad` has their gradients enabled and never takes them.
    """
    tensors = [leaf for leaf in leaves if find_form(leaf) is Form.TORCH]
    tensors = [tensor for tensor in tensors if tensor.requires_grad]
    if not tensors or not sys.modules["torch"].is_grad_enabled():
        return False
    sources = [tensor for tensor in tensors if tensor.is_leaf]
    pending = [tensor.grad_fn for tensor in tensors]
    seen: set[Any] = {None}
    while pending:
        node = pending.pop()
        if node in seen:
            continue
        seen.add(node)
        pending += [parent for parent, _ in node.next_functions]
        if hasattr(node, "variable"):
            sources.append(node.variable)
    return not all(isinstance(source, sys.modules["torch"].nn.Parameter) for source in sources)
