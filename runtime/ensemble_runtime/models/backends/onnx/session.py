"""Creates ONNX Runtime sessions safely: with custom operators, and without crashing on FP16 weights.

ONNX Runtime's highest optimization level folds the casts of FP16 weights on CPU. That is several times faster, but
some releases segfault on it, e.g. for vision transformers. Such models are therefore opened in a child process first.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any, TypeVar

import onnxruntime

from ensemble_runtime.data.storage.external_data import has_marker
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.onnx.saturation import create_exact_session
from ensemble_runtime.util.installation import suggest_extras
from ensemble_runtime.util.processes.crash_isolation import run_in_child
from ensemble_runtime.util.processes.lifetime import crash_hint, describe_exit

logger = logging.getLogger(__name__)

_EXTENSIONS_DOMAIN = "ai.onnx.contrib"

T = TypeVar("T")

_FULL_OPTIMIZATION = onnxruntime.GraphOptimizationLevel.ORT_ENABLE_ALL
_REDUCED_OPTIMIZATION = getattr(
    onnxruntime.GraphOptimizationLevel, "ORT_ENABLE_LAYOUT", onnxruntime.GraphOptimizationLevel.ORT_ENABLE_EXTENDED
)

_FP16_MARKER = b"\x10\x0a"
"""The serialized `data_type: FLOAT16` of a tensor. A file without these bytes has no FP16 weights."""


def retry_with_extensions(options: Any, load: Callable[[], T]) -> T:
    """Call `load`, and retry with onnxruntime-extensions registered if the graph needs its operators.

    Args:
        options: The session options that `load` uses.

    Raises:
        ModelInvalidError: The package is not installed.
        Exception: Any other error of `load`.
    """
    try:
        return load()
    except Exception as error:  # ONNX Runtime's exceptions have no common base class
        if _EXTENSIONS_DOMAIN not in str(error):
            raise
        options.register_custom_ops_library(_extensions_library())
        return load()


def _extensions_library() -> str:
    """Return the path of the package's shared library without importing the package, which takes seconds."""
    found = find_spec("onnxruntime_extensions")
    if found is None or found.origin is None:
        remedy = _suggest_extensions()
        raise ModelInvalidError(f"has operators of onnxruntime-extensions, which is not installed; {remedy}")
    return str(next(Path(found.origin).parent.glob("_extensions_pydll*.so")))


def _suggest_extensions() -> str:
    # The extra `tokenizers` omits the package there, so installing the extra would not help.
    if sys.version_info >= (3, 14):
        return "it has no wheel for Python 3.14, so use Python 3.11 to 3.13, as in `make images PYTHON=3.11`"
    return suggest_extras("tokenizers")


def create_cpu_session(model: bytes | str, options: Any, **kwargs: Any) -> Any:
    """Create a CPU session at the highest optimization level that does not crash.

    Args:
        model: The serialized model, or its path.
        kwargs: Other arguments of `InferenceSession`.

    Raises:
        ModelInvalidError: ONNX Runtime crashes at both levels.
        Exception: Any error of ONNX Runtime.
    """

    def create() -> Any:
        return create_exact_session(model, options, providers=["CPUExecutionProvider"], **kwargs)

    if options.graph_optimization_level == _FULL_OPTIMIZATION and _may_have_fp16_weights(model):
        _choose_optimization_level(options, lambda: has_fp16_weights(model) and create())
    return create()


def _choose_optimization_level(options: Any, attempt: Callable[[], object]) -> None:
    first = code = run_in_child(attempt)
    if first != 0:
        options.graph_optimization_level = _REDUCED_OPTIMIZATION
        code = run_in_child(attempt)
    if code < 0:
        version = onnxruntime.__version__
        raise ModelInvalidError(
            f"cannot be loaded by ONNX Runtime {version}: the process {describe_exit(code)}{crash_hint(code)}"
        )
    if first != 0 and code == 0:
        logger.warning("a model with FP16 weights loads only with fewer optimizations; on CPU, FP32 is faster")


def has_fp16_weights(model: bytes | str) -> bool:
    """Return whether a serialized model, or the model at a path, has FP16 initializers."""
    import onnx

    try:
        parsed = onnx.load_from_string(model if isinstance(model, bytes) else Path(model).read_bytes())
    except Exception:  # not a valid model; creating the session reports that
        return False
    return any(tensor.data_type == onnx.TensorProto.FLOAT16 for tensor in parsed.graph.initializer)


def _may_have_fp16_weights(model: bytes | str) -> bool:
    """Like `has_fp16_weights`, but allow false positives instead of importing `onnx`, which takes time and memory.

    The child process makes the exact check in that case.
    """
    return has_marker(model, _FP16_MARKER) and ("onnx" not in sys.modules or has_fp16_weights(model))
