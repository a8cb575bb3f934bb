"""Detects that the code is tracing or exporting a model. The trace would record all else that touches a tensor."""

from __future__ import annotations

import sys


def is_torch_tracing() -> bool:
    """Return whether `torch.jit.trace`, `torch.export` or an ONNX export is running."""
    compiler = sys.modules.get("torch.compiler")
    if compiler is None:
        return False
    is_exporting = getattr(compiler, "is_compiling", bool)  # torch 2.2 lacks it
    return sys.modules["torch"]._C._is_tracing() or bool(is_exporting())
