"""Whether torch may multiply numbers of FP32 in TF32 on a GPU, which is said of each member."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch


def with_tf32(module: Any, *, tf32: bool) -> Callable[..., Any]:
    """A module that may use TF32 or not: torch knows that of the process, which may serve several members."""
    forward = module.forward if isinstance(module, torch.jit.ScriptModule) else module
    matrices, cudnn = torch.backends.cuda.matmul, torch.backends.cudnn

    def compute(*inputs: torch.Tensor) -> Any:
        if matrices.allow_tf32 is not tf32 or cudnn.allow_tf32 is not tf32:
            matrices.allow_tf32 = cudnn.allow_tf32 = tf32
        return forward(*inputs)

    return compute
