"""Undoes what calls do to a torch module."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from ensemblectl.saving.reading.containers import register_container


@contextmanager
def preserve_module(module: Any) -> Iterator[None]:
    """Restore the attributes and buffers of a module and of its parts after the block."""
    with ExitStack() as stack:
        for buffer in module.buffers():
            stack.callback(_restore_buffer, buffer, buffer.detach().to("cpu", copy=True))
        for part in module.modules():
            _register_attributes(stack, part)
        yield


def _register_attributes(stack: ExitStack, module: Any) -> None:
    """Have the stack restore a module's attributes, and the content of its lists and dictionaries."""
    for container in (vars(module), *vars(module).values()):
        register_container(stack, container)


def _restore_buffer(buffer: Any, earlier: Any) -> None:
    is_dense = buffer.layout is torch.strided
    if is_dense and not torch.equal(buffer.cpu(), earlier):
        with torch.inference_mode(buffer.is_inference()), torch.no_grad():
            buffer.resize_as_(earlier.to(buffer.device)).copy_(earlier)  # an observer of quantization resizes its own
