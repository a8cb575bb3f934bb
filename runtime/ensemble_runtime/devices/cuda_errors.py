"""What CUDA and its libraries say in the exceptions of torch and ONNX Runtime, which have no classes for it."""

from __future__ import annotations

import re

_LIBRARY_PATTERN = r"\bcu(?:da|dnn|blas|fft|rand|sparse|solver)"
_CUDA_ERROR = re.compile(
    rf"{_LIBRARY_PATTERN}(?: \w+)? (?:error|failure)\b|{_LIBRARY_PATTERN}_(?:error|status)_|error \[cuda\]",
    re.IGNORECASE,
)
_MODEL_ERROR = re.compile(
    r"assert|illegal|misaligned|invalid(?! device)|launch|bad_param|not_supported|execution_failed", re.IGNORECASE
)
"""In errors that follow from what a model asks for, rather than from the state that the GPU is in."""


def find_cuda_error(error: BaseException) -> str | None:
    """What CUDA, or a library of its own, says in an exception; None: it is none of theirs.

    It is the last line that names them: before it TorchScript shows the model's code, and behind it is torch's advice.
    """
    lines = [line.strip() for line in str(error).splitlines() if _CUDA_ERROR.search(line)]
    return lines[-1][:500] if lines else None


def is_gpu_unavailable(error: BaseException) -> bool:
    """Whether a GPU could not be used at all: another process has it, it is lost, or its driver does not fit."""
    found = find_cuda_error(error)
    return found is not None and _MODEL_ERROR.search(found) is None
