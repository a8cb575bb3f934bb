"""Matches a call within `predict` to a planned one. `save` and the server share these rules. Pure."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ensemble_runtime.functions.layout import Form, MemberLayout, PlannedCall
from ensemble_runtime.functions.structures import find_form, flatten_arguments, to_array


def bind_arguments(call: PlannedCall, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
    """Return the arguments as a preprocessing function would, without the call's `options`.

    Raises:
        TypeError: The options differ, or a positional argument has no name.
    """
    for name, value in call.options.items():
        given = kwargs.get(name, call)
        if not (given is None or np.isscalar(given)) or given != value:
            raise TypeError(f"got another `{name}` than for the sample")
    keywords = {name: value for name, value in kwargs.items() if name not in call.options}
    if keywords:
        if len(args) > len(call.parameters):
            raise TypeError("got positional arguments without names beside keywords")
        return dict(zip(call.parameters, args, strict=False)) | keywords
    is_unambiguous = len(args) == 1 and not isinstance(args[0], tuple | Mapping)
    return args[0] if is_unambiguous else args


def check_leaves(member: MemberLayout, arguments: Any) -> None:
    """Check what the rows of some arguments would not show.

    Raises:
        TypeError: The member would get another type or fewer digits than the original model, or cut off a gradient.
    """
    _, leaves = flatten_arguments(arguments)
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


def _get_dtype(value: Any) -> Any:
    return value.dtype if isinstance(value.dtype, np.dtype) else to_array(value).dtype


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
