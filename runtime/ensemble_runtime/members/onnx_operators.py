"""Operators that ONNX Runtime takes from onnxruntime-extensions: tokenizers, above all."""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any, TypeVar

from ensemble_runtime.errors import ModelInvalidError

_EXTENSIONS_DOMAIN = "ai.onnx.contrib"

T = TypeVar("T")


def retry_with_extensions(options: Any, load: Callable[[], T]) -> T:
    """What `load` returns; where the graph has such operators, it is called once more with them.

    Args:
        options: Of the session that it opens.
        load: Opens it.

    Raises:
        ModelInvalidError: The package is not installed.
        Exception: Whatever `load` raises besides.
    """
    try:
        return load()
    except Exception as error:  # ONNX Runtime's own have no common base
        if _EXTENSIONS_DOMAIN not in str(error):
            raise
        options.register_custom_ops_library(_extensions_library())
        return load()


def _extensions_library() -> str:
    """The package's library; to import the package would take seconds."""
    found = find_spec("onnxruntime_extensions")
    if found is None or found.origin is None:
        raise ModelInvalidError(
            "has operators of onnxruntime-extensions, which is not installed; pip install 'ensemblectl[tokenizers]'"
        )
    return str(next(Path(found.origin).parent.glob("_extensions_pydll*.so")))
