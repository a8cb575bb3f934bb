"""Reduces the objects of libraries that cloudpickle would store wrongly. Each function may return `NotImplemented`."""

from __future__ import annotations

import io
import logging
import os
import pickle
import pkgutil
import sqlite3
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from operator import methodcaller
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import numpy as np

from ensemble_runtime.models.devices.captured_models import (
    create_pretrained_model,
    load_onnx_session,
    load_script_module,
)
from ensemble_runtime.programs.functions.pickled.captured_files import (
    append_to_file,
    connect_database,
    find_handler_stream,
    load_database,
    load_logger,
    load_logging,
    load_open_file,
)
from ensemble_runtime.programs.functions.pickled.keras_models import PicklableKerasModel
from ensemblectl.saving.packing.outside import OpenedFiles
from ensemblectl.saving.packing.user_code import is_user_module

_HOST_PACKAGES = ("_pytest", "absl", "ensemblectl", "ipykernel", "IPython", "rich", "traitlets")
_LOCK_FACTORIES = {type(threading.Lock()): "Lock", type(threading.RLock()): "RLock"}


def reduce_by_reference(obj: object) -> Any:
    """Refer to the environment, ufuncs and context variables by their modules, where a loader finds its own."""
    # cloudpickle knows only plain modules, and torch replaces some of its own with objects of other classes.
    if isinstance(obj, ModuleType) and type(obj) is not ModuleType and (name := _find_module_name(obj)) is not None:
        return pkgutil.resolve_name, (name,)
    for name in ("environ", "environb"):
        if hasattr(os, name) and obj is getattr(os, name):
            return getattr, (os, name)
    if isinstance(obj, np.ufunc) and (module := _find_defining_module(obj)) is not None:
        return getattr, (module, obj.__name__)
    # Transformers adds hooks that share such a variable with the library's own code.
    if type(obj).__name__.endswith("ContextVar") and (reference := _find_library_global(obj)) is not None:
        return pkgutil.resolve_name, (reference,)
    return NotImplemented


def _find_library_global(obj: object) -> str | None:
    for module_name, module in list(sys.modules.items()):
        if isinstance(module, ModuleType) and not is_user_module(module):
            name = next((name for name, value in vars(module).items() if value is obj), None)
            if name is not None:
                return f"{module_name}:{name}"
    return None


def _find_module_name(module: ModuleType) -> str | None:
    return next((name for name, loaded in list(sys.modules.items()) if loaded is module), None)


def reduce_open_file(obj: Any, files: OpenedFiles) -> Any:
    """Refer to a database file, and to a file that is being written. Store one that is being read."""
    if type(obj) is sqlite3.Connection:
        return _reduce_database(obj, files)
    for name in ("stdout", "stderr"):  # a notebook has streams of its own
        if obj is getattr(sys, name):
            return getattr, (sys, name)
    is_file = type(obj) in (io.BufferedReader, io.BufferedWriter, io.TextIOWrapper) and not obj.closed
    if not is_file or not obj.seekable() or not isinstance(getattr(obj, "name", None), str):
        return NotImplemented
    encoding = getattr(obj, "encoding", None)
    if not obj.writable():
        return load_open_file, (Path(obj.name).read_bytes(), obj.tell(), encoding)
    is_plain = type(getattr(obj, "buffer", obj)) is io.BufferedWriter  # it neither reads nor compresses
    if not is_plain:
        return NotImplemented
    path = str(Path(obj.name).absolute())
    files.add_held_file(path)
    return append_to_file, (path, encoding, getattr(obj, "errors", None))


def _reduce_database(connection: sqlite3.Connection, files: OpenedFiles) -> Any:
    cursor = sqlite3.Cursor(connection)  # unlike the connection's own, it has no row factory
    path = os.fsdecode(cursor.execute("PRAGMA database_list").fetchone()[2])
    if not path:
        return load_database, (connection.serialize(), connection.row_factory)
    files.add_held_database(path, is_written=connection.total_changes > 0)
    attributes = {name: getattr(connection, name) for name in ("row_factory", "text_factory", "isolation_level")}
    return connect_database, (path, attributes)


def reduce_logging(obj: Any, files: OpenedFiles) -> Any:
    """Store a logger with its handlers and its parents. By itself, pickle stores only its name."""
    if obj is logging:
        loggers = [each for each in logging.root.manager.loggerDict.values() if _logs_to_file(each)]
        return load_logging, (logging.root, *loggers)
    if issubclass(type(obj), logging.Logger) and not _is_library_logger(obj):
        handlers = list(filter(_is_own_handler, obj.handlers))
        return load_logger, (obj.name, obj.level, obj.propagate, handlers, obj.filters, obj.parent)
    if issubclass(type(obj), logging.FileHandler):  # it opens the file for its first line
        files.add_held_file(obj.baseFilename)
        return object.__new__, (type(obj),), vars(obj) | {"stream": None, "mode": "a"}
    if type(obj) is logging.StreamHandler:
        return object.__new__, (type(obj),), vars(obj) | {"stream": find_handler_stream(obj.stream)}
    return NotImplemented


def _is_library_logger(logger: logging.Logger) -> bool:
    """A library sets up its own logger again when it is imported."""
    package = sys.modules.get(logger.name.partition(".")[0])
    return package is not None and package.__name__ != "__main__" and not is_user_module(package)


def _logs_to_file(logger: object) -> bool:
    handlers = filter(_is_own_handler, getattr(logger, "handlers", ()))
    return any(isinstance(getattr(each, "target", each), logging.FileHandler) for each in handlers)


def _is_own_handler(handler: logging.Handler) -> bool:
    """The other handlers belong to what runs `save`, and to its terminal."""
    return type(handler).__module__.partition(".")[0] not in _HOST_PACKAGES


def _find_defining_module(ufunc: np.ufunc) -> ModuleType | None:
    """Most ufuncs do not name their module, and pickle takes the first one that has imported them."""
    holders = {}
    for name, module in list(sys.modules.items()):
        has_ufunc = isinstance(module, ModuleType) and vars(module).get(ufunc.__name__) is ufunc
        if has_ufunc and not is_user_module(module):
            holders[name] = module
    for name in ("numpy", "scipy.special"):  # public names outlive the versions
        if name in holders:
            return holders[name]
    compiled = [name for name in holders if not str(vars(holders[name]).get("__file__")).endswith(".py")]
    return holders.get(min(compiled or holders, default=""))


def reduce_pretrained_model(obj: Any) -> Any:
    """Store what the constructor of a model of transformers has told the library about its class."""
    library = sys.modules.get("transformers.modeling_utils")
    if library is None or "_CAN_RECORD_REGISTRY" not in vars(library) or not isinstance(obj, library.PreTrainedModel):
        return NotImplemented
    return create_pretrained_model, (type(obj), obj._can_record_outputs), obj.__getstate__()


def reduce_threading_object(obj: Any) -> Any:
    """Store a lock or a thread pool as a new one, because its state belongs to the threads of this process."""
    if type(obj) in _LOCK_FACTORIES:
        return methodcaller(_LOCK_FACTORIES[type(obj)]), (threading,)
    if type(obj) is ThreadPoolExecutor and getattr(obj, "_initializer", None) is None:
        return ThreadPoolExecutor, (getattr(obj, "_max_workers", None),)
    return NotImplemented


def reduce_compiled_model(obj: Any) -> Any:
    """Store a TorchScript module or a session of ONNX Runtime in its own format."""
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(obj, torch.jit.ScriptModule):
        file = io.BytesIO()
        torch.jit.save(obj, file)
        return load_script_module, (file.getvalue(),)
    onnxruntime = sys.modules.get("onnxruntime")
    if onnxruntime is not None and type(obj) is onnxruntime.InferenceSession and hasattr(obj, "_model_path"):
        return load_onnx_session, (_read_session_model(obj),)
    return NotImplemented


def reduce_keras_model(obj: Any) -> Any:
    """Store a Keras model with the user's own layers."""
    for name in ("keras", "tf_keras"):
        keras = sys.modules.get(name)
        if keras is not None and issubclass(type(obj), getattr(keras, "Model", ())):
            return PicklableKerasModel(keras, obj).__reduce__()
    return NotImplemented


def reduce_torch_wrapper(obj: Any) -> Any:
    """Store what `torch.compile` wraps, because an image has no compiler. Also store a parametrized module."""
    torch = sys.modules.get("torch")
    if torch is None:
        return NotImplemented
    if isinstance(obj, FunctionType) and hasattr(obj, "_torchdynamo_orig_callable"):
        return next, (iter([obj._torchdynamo_orig_callable]),)
    if not issubclass(type(obj), torch.nn.Module):
        return NotImplemented
    if "_orig_mod" in obj._modules:
        return next, (iter([obj._orig_mod]),)
    if torch.nn.utils.parametrize.is_parametrized(obj):  # its `__getstate__` raises an error
        return object.__new__, (type(obj),), dict(vars(obj))
    return NotImplemented


def _read_session_model(session: Any) -> bytes:
    if session._model_path is None:
        return bytes(session._model_bytes)
    import onnx

    return bytes(onnx.load(session._model_path).SerializeToString())  # unlike the file, this has the external weights


def reduce_transformer(obj: Any) -> Any:
    """Store `sklearn.set_config(transform_output=...)` in a transformer, as its `set_output` would.

    The pickle of an estimator has no other place for settings.
    """
    mixin = getattr(sys.modules.get("sklearn.utils._set_output"), "_SetOutputMixin", None)
    if mixin is None or not isinstance(obj, mixin):
        return NotImplemented
    container = sys.modules["sklearn"].get_config()["transform_output"]
    if container == "default":
        return NotImplemented
    constructor, arguments, *others = obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    state = next(iter(others), None) or {}
    if not isinstance(state, dict):
        return NotImplemented
    config = {"transform": container, **state.get("_sklearn_output_config", {})}
    return (constructor, arguments, state | {"_sklearn_output_config": config}, *others[1:])
