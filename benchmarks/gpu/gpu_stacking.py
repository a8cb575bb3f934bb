"""Stacks the weights of members of one architecture with `torch.vmap`."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch


def stacked(modules: Sequence[torch.nn.Module]) -> Callable[[torch.Tensor], torch.Tensor]:
    """Return a function that computes all members on the same rows, and stacks their outputs.

    Args:
        modules: torch.export graphs that differ only in their weights.

    Raises:
        RuntimeError: The graphs differ, or an operator cannot be vectorized.
    """
    states = [dict((*module.named_parameters(), *module.named_buffers())) for module in modules]
    shapes = [{name: value.shape for name, value in state.items()} for state in states]
    if any(shape != shapes[0] for shape in shapes):
        raise RuntimeError("members of several architectures")
    weights = {name: torch.stack([state[name].detach() for state in states]) for name in states[0]}

    def compute(state: dict[str, torch.Tensor], x: torch.Tensor) -> torch.Tensor:
        output: torch.Tensor = torch.func.functional_call(modules[0], state, (x,))
        return output

    every = torch.vmap(compute, in_dims=(0, None))
    return lambda x: every(weights, x)
