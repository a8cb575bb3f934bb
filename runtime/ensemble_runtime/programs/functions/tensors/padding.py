"""Pads tokens to a few lengths, because only rows of equal shapes share a batch. `save` and the server use it. Pure."""

from __future__ import annotations

import numpy as np

from ensemble_runtime.programs.functions.layout import TokenPadding
from ensemble_runtime.programs.transforms.base import Array, Tensors


def is_mask(values: Array, fill: int) -> bool:
    """Return whether a matrix has only zeros and ones, and a token in each row, to which attention is then confined."""
    is_binary = ((values == 0) | (values == 1)).all()
    return bool(is_binary and (values != fill).any(axis=1).all())


def can_pad(padding: TokenPadding, rows: Tensors) -> bool:
    """Return whether some rows have these tokens, in the form for which `save` has checked the padding."""
    if not padding.fills.keys() <= rows.keys():
        return False
    lengths = {rows[name].shape[1] for name in padding.fills}
    return len(lengths) == 1 and is_mask(rows[padding.mask], padding.fills[padding.mask])


def pad_tokens(padding: TokenPadding, rows: Tensors, length: int) -> Tensors:
    """Return the rows with `length` tokens each."""
    padded = dict(rows)
    for name, fill in padding.fills.items():
        values = rows[name]
        padded[name] = np.full((len(values), length, *values.shape[2:]), fill, values.dtype)
        padded[name][:, : values.shape[1]] = values
    return padded


def trim_tokens(padding: TokenPadding, outputs: Tensors, length: int) -> Tensors:
    """Return the outputs for the first `length` tokens."""
    trimmed = dict(outputs)
    for name in padding.token_axes.keys() & outputs.keys():
        for axis in padding.token_axes[name]:
            trimmed[name] = trimmed[name][(slice(None),) * axis + (slice(length),)]
    return trimmed
