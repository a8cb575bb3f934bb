"""Opens graphs with weights in FP16 on cores, where ONNX Runtime may crash instead of refusing them.

Its last optimisation folds the conversions of such weights. That is worth a multiple of the speed, and in some releases
it ends the process, with vision transformers for one. So a process of its own tries whether that is survived.
"""

from __future__ import annotations

import faulthandler
import logging
import mmap
import os
import resource
import signal
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any, TypeVar

import onnxruntime

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.util.process import crash_hint, describe_exit, die_with_parent

# Operators that ONNX Runtime takes from onnxruntime-extensions: tokenizers, above all.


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


logger = logging.getLogger(__name__)

_FULL_OPTIMIZATION = onnxruntime.GraphOptimizationLevel.ORT_ENABLE_ALL
_REDUCED_OPTIMIZATION = getattr(
    onnxruntime.GraphOptimizationLevel, "ORT_ENABLE_LAYOUT", onnxruntime.GraphOptimizationLevel.ORT_ENABLE_EXTENDED
)
_TRIAL_TIMEOUT_SECONDS = 300
"""Seconds; a lock that another thread held at the fork never opens."""
_GRAPH, _INITIALIZER, _DATA_TYPE, _FLOAT16 = 7, 5, 2, 10
"""Fields of ONNX's messages, and a value of the last."""


def create_cpu_session(model: bytes | str, options: Any, **how: Any) -> Any:
    """A session of ONNX Runtime on cores, with all optimisations that it survives.

    Args:
        model: Serialised, or its path.
        options: Of the session.
        how: Other arguments of `InferenceSession`.

    Raises:
        ModelInvalidError: It survives none of them.
        Exception: Whatever ONNX Runtime raises.
    """

    def opened() -> Any:
        return onnxruntime.InferenceSession(model, options, providers=["CPUExecutionProvider"], **how)

    if options.graph_optimization_level == _FULL_OPTIMIZATION and has_fp16_weights(model):
        _choose_optimization_level(options, opened)
    return opened()


def _choose_optimization_level(options: Any, opened: Callable[[], object]) -> None:
    first = code = run_in_child(opened)
    if first != 0:
        options.graph_optimization_level = _REDUCED_OPTIMIZATION
        code = run_in_child(opened)
    if code < 0:
        version = onnxruntime.__version__
        raise ModelInvalidError(
            f"cannot be loaded by ONNX Runtime {version}: the process {describe_exit(code)}{crash_hint(code)}"
        )
    if first != 0 and code == 0:
        logger.warning(
            "a model with weights in FP16 opens with fewer optimisations only; on cores one in FP32 is faster"
        )


def run_in_child(attempt: Callable[[], object]) -> int:
    """The exit code of a process that makes an attempt: 0 where it succeeds, negative where a signal ended it."""
    parent = os.getpid()
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            die_with_parent(parent)
            faulthandler.disable()  # a crash is an answer here
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            signal.alarm(_TRIAL_TIMEOUT_SECONDS)
            silence = os.open(os.devnull, os.O_WRONLY)
            os.dup2(silence, 1)
            os.dup2(silence, 2)
            attempt()
            code = 0
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def has_fp16_weights(model: bytes | str) -> bool:
    """Whether a graph has weights in FP16; `onnx` would take long to import, and reads all of them."""
    try:
        if isinstance(model, bytes):
            return _has_halves(model)
        with Path(model).open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
            return _has_halves(content)
    except (IndexError, ValueError, OSError):  # no model at all: opening it tells
        return False


def _has_halves(content: Any) -> bool:
    return any(
        content[start] == _FLOAT16
        for graph in _fields(content, 0, len(content), _GRAPH)
        for tensor in _fields(content, *graph, _INITIALIZER)
        for start, _ in _fields(content, *tensor, _DATA_TYPE)
    )


def _fields(content: Any, at: int, end: int, wanted: int) -> Iterator[tuple[int, int]]:
    """Where the values of a field begin and end in a message of protobuf."""
    while at < end:
        tag, start = _number(content, at)
        match tag & 7:
            case 0:
                _, at = _number(content, start)
            case 1:
                at = start + 8
            case 2:
                size, start = _number(content, start)
                at = start + size
            case 5:
                at = start + 4
            case _:
                raise ValueError("no message")
        if tag >> 3 == wanted:
            yield start, at


def _number(content: Any, at: int) -> tuple[int, int]:
    """A number of variable length, and where it ends."""
    value = 0
    for place in range(10):
        byte = content[at + place]
        value |= (byte & 0x7F) << 7 * place
        if byte < 0x80:
            return value, at + place + 1
    raise ValueError("no number")
