"""Pads the token IDs and masks of a call, so that texts of different lengths share a batch and a graph."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch

from ensemble_runtime.models.backends.tokenizer import round_length
from ensemble_runtime.models.modules.trees import Tree


def _is_tokens(tensor: Any) -> bool:
    return bool(tensor.ndim == 2 and not tensor.is_floating_point())


def measure_length(arguments: Tree) -> int:
    """Return the number of tokens, or 0 unless the arguments have IDs and a mask of the same shape."""
    tokens = list(filter(_is_tokens, arguments.tensors))
    has_mask = len(tokens) > 1 and len({tensor.shape for tensor in tokens}) == 1
    return int(tokens[0].shape[1]) if has_mask else 0


def pad_tokens(arguments: Tree, length: int) -> Tree:
    """Append zeros, which a mask reads as padding."""
    padded = []
    for tensor in arguments.tensors:
        is_short = _is_tokens(tensor) and tensor.shape[1] < length
        padded.append(torch.nn.functional.pad(tensor, (0, length - tensor.shape[1])) if is_short else tensor)
    return arguments.with_tensors(padded)


@dataclass
class Padding:
    """What one module has shown for one form of arguments."""

    longest: int = 0
    """The most tokens that it has accepted. More could exceed its table of positions."""
    verified_share: float = 0.0
    """The largest share of padding that has changed nothing."""
    token_axes: Sequence[Sequence[int]] = ()
    """For each output, the axes that count tokens."""
    is_allowed: bool = True

    def choose_length(self, length: int) -> int:
        """Return the next power of two, as far as the module is known to accept it."""
        if not self.is_allowed or not 0 < length < self.longest:
            return length
        return round_length(length, self.longest)

    def find_axes(self, unpadded: Tree, padded: Tree) -> None:
        """Set `token_axes` from the outputs of one call. A size alone could also be that of a hidden layer."""
        axes = []
        for short, long in zip(unpadded.tensors, padded.tensors, strict=False):
            sizes = enumerate(zip(short.shape, long.shape, strict=False))
            axes.append([axis for axis, (size, other) in sizes if size < other])
        self.token_axes = axes

    def trim(self, output: Tree, length: int) -> Tree:
        """Remove the padding from the output of a call with so many tokens."""
        tensors = list(output.tensors)
        for index, axes in enumerate(self.token_axes):
            for axis in axes:
                tensors[index] = tensors[index][(*[slice(None)] * axis, slice(length))]
        return output.with_tensors(tensors)
