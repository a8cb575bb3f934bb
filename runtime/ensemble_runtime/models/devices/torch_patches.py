"""Replaces the parts of torch that use a GPU without calling an operator, which no `TorchFunctionMode` sees.

The replacements exist only while some thread is in a `PatchingMode`, and behave as the originals in all other threads.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Self

import torch
from torch.overrides import TorchFunctionMode, has_torch_function
from torch.utils._pytree import tree_map_only

_FORWARD_IN_PARALLEL = torch.nn.DataParallel.forward
_SELECT_GPU = torch.cuda.device.__init__
_CREATE_AUTOCAST = torch.autocast.__init__
_SYNCHRONIZE = torch.cuda.synchronize
_SET_GPU = torch.cuda.set_device
_START_THREAD = threading.Thread.start
_GENERATOR = torch.Generator
_RESTORE_STORAGE = torch.serialization.default_restore_location
_LOAD_SCRIPT: Any = getattr(torch.jit, "load", None)
_SCRIPT_METHOD: Any = getattr(torch, "ScriptMethod", None)
"""It is None in a torch without TorchScript."""
_CALL_SCRIPT: Any = None if _SCRIPT_METHOD is None else vars(_SCRIPT_METHOD)["__call__"]
_NO_GPU = -1
_list_modes: Callable[[], list[Any]] = getattr(torch.overrides, "_get_current_function_mode_stack", list)
"""The function is private. Without it, no replacement finds a mode, so each behaves as its original."""

Attributes = dict[tuple[Any, str], Callable[..., Any]]


class PatchingMode(TorchFunctionMode):  # type: ignore[misc]
    """A mode in which DataParallel and `torch.cuda` use one device, which may be the CPU."""

    covers_threads = False
    """Whether a thread that starts in the mode stays in it for its life."""

    def __init__(self, device: str) -> None:
        super().__init__()
        self.device = torch.device(device)

    def __enter__(self) -> Self:
        _PATCHES.acquire(has_gpu=self.device.type == "cuda" or torch.cuda.is_initialized())
        super().__enter__()
        return self

    def __exit__(self, *exception: object) -> None:
        super().__exit__(*exception)
        _PATCHES.release()

    def allows_cpu_autocast(self, dtype: Any) -> bool:
        """Return whether the code's autocast for the CPU takes effect. `dtype` is None for the default."""
        return True

    def call_script(self, method: Any, args: Any, kwargs: Any) -> Any:
        """Call a method of a TorchScript module. The mode is off meanwhile."""
        return _CALL_SCRIPT(method, *args, **kwargs)


def _find_mode() -> PatchingMode | None:
    modes = reversed(_list_modes())
    return next((mode for mode in modes if isinstance(mode, PatchingMode)), None)


def _has_other_override(values: Any) -> bool:
    """Attention layers leave their fused kernels under every mode, and then return other values for padding."""
    has_other_mode = any(not isinstance(mode, PatchingMode) for mode in _list_modes())
    has_subclass = any(type(value) not in (torch.Tensor, torch.nn.Parameter, type(None)) for value in values)
    return (has_other_mode or has_subclass) and has_torch_function(values)


def _forward_on_one_device(wrapper: Any, /, *args: Any, **kwargs: Any) -> Any:
    if _find_mode() is None:
        return _FORWARD_IN_PARALLEL(wrapper, *args, **kwargs)
    # The wrapper moves its arguments. The mode does that only for an operator that fails, and not within TorchScript.
    if wrapper.device_ids:
        args, kwargs = tree_map_only(torch.Tensor, torch.Tensor.cuda, (args, kwargs))
    return wrapper.module(*args, **kwargs)


def _select_gpu(context: Any, device: Any) -> None:
    mode = _find_mode()
    if mode is not None:
        device = mode.device if mode.device.type == "cuda" else _NO_GPU
    _SELECT_GPU(context, device)


def _create_autocast(
    context: Any, device_type: str, dtype: Any = None, enabled: bool = True, cache_enabled: bool | None = None
) -> None:
    """Code that passes `x.device.type` means its GPU, and would get the CPU's BF16 here."""
    mode = _find_mode()
    if mode is not None and enabled and device_type == "cpu":
        enabled = mode.allows_cpu_autocast(dtype)
    elif mode is not None and device_type == "cuda":
        enabled = enabled and torch.cuda.is_available()  # torch would also disable it, but with a warning
    _CREATE_AUTOCAST(context, device_type, dtype, enabled, cache_enabled)


def _synchronize(device: Any = None) -> None:
    mode = _find_mode()
    if mode is None or mode.device.type == "cuda":
        _SYNCHRONIZE(device)


def _set_gpu(device: Any) -> None:
    if _find_mode() is None:
        _SET_GPU(device)


def _is_on_cpu() -> bool:
    mode = _find_mode()
    return mode is not None and mode.device.type == "cpu"


def _describe_cpu(query: Callable[..., Any], result: Any, /, *args: Any, **kwargs: Any) -> Any:
    return result if _is_on_cpu() else query(*args, **kwargs)


class _GeneratorType(type):
    """`torch.Generator` is a compiled class, so another one must stand in for it."""

    def __call__(cls, device: Any = "cpu") -> Any:
        mode = _find_mode()
        names_gpu = isinstance(device, int) or str(device).startswith("cuda")
        return _GENERATOR(mode.device if mode is not None and names_gpu else device)

    def __instancecheck__(cls, value: object) -> bool:
        return isinstance(value, _GENERATOR)


class _Generator(metaclass=_GeneratorType):
    pass


def _start_thread(thread: threading.Thread) -> None:
    """Libraries load weights in a pool of threads, and functions call their folds in one."""
    mode = _find_mode()
    if mode is not None and mode.covers_threads:
        vars(thread)["run"] = partial(_run_in_mode, mode, thread.run)
    _START_THREAD(thread)


def _run_in_mode(mode: PatchingMode, run: Callable[[], None]) -> None:
    TorchFunctionMode.__enter__(mode)  # an idle thread of a pool must not keep the replacements in place
    try:
        run()
    finally:
        TorchFunctionMode.__exit__(mode, None, None, None)


def _restore_storage(storage: Any, location: str) -> Any:
    """A project loads its checkpoints itself, which name the GPU of their training or of `map_location`."""
    mode = _find_mode()
    if mode is not None and location.startswith("cuda"):
        location = str(mode.device)
    return _RESTORE_STORAGE(storage, location)


def _load_script(file: Any, map_location: Any = None, *args: Any, **kwargs: Any) -> Any:
    mode = _find_mode()
    if mode is not None and (mode.device.type == "cpu" or str(map_location).startswith("cuda")):
        map_location = mode.device
    return _LOAD_SCRIPT(file, map_location, *args, **kwargs)


def _call_script(method: Any, /, *args: Any, **kwargs: Any) -> Any:
    mode = _find_mode()
    if mode is None:
        return _CALL_SCRIPT(method, *args, **kwargs)
    with torch._C.DisableTorchFunction():
        return mode.call_script(method, args, kwargs)


class _Patches:
    """Counts the users of the replacements. They cannot stay, because TorchScript compiles only the originals."""

    def __init__(self, replacements: Attributes, without_gpu: Attributes) -> None:
        """`without_gpu` are further replacements for a process that has none. They apply in all its threads."""
        self._replacements = replacements
        self._without_gpu = replacements | without_gpu
        self._originals = {(owner, name): vars(owner)[name] for owner, name in self._without_gpu}
        self._lock = threading.Lock()
        self._users = 0

    def acquire(self, *, has_gpu: bool) -> None:
        with self._lock:
            if not self._users:
                _set_attributes(self._replacements if has_gpu else self._without_gpu)
            self._users += 1

    def release(self) -> None:
        with self._lock:
            self._users -= 1
            if not self._users:
                _set_attributes(self._originals)


def _set_attributes(functions: Attributes) -> None:
    for (owner, name), function in functions.items():
        setattr(owner, name, function)


_REPLACEMENTS: Attributes = {
    (torch.overrides, "has_torch_function"): _has_other_override,
    (torch.nn.DataParallel, "forward"): _forward_on_one_device,
    (torch.cuda.device, "__init__"): _select_gpu,
    (torch.autocast, "__init__"): _create_autocast,
    (torch.cuda, "synchronize"): _synchronize,
    (torch.cuda, "set_device"): _set_gpu,
    (torch.cuda, "current_device"): partial(_describe_cpu, torch.cuda.current_device, 0),
    (torch.cuda, "get_device_name"): partial(_describe_cpu, torch.cuda.get_device_name, "CPU"),
    (torch, "Generator"): _Generator,
    (threading.Thread, "start"): _start_thread,
    (torch.serialization, "default_restore_location"): _restore_storage,
}
if _SCRIPT_METHOD is not None:
    _REPLACEMENTS[_SCRIPT_METHOD, "__call__"] = _call_script
if _LOAD_SCRIPT is not None:  # torch 2.16 has no TorchScript, but still has that class
    _REPLACEMENTS[torch.jit, "load"] = _load_script
_TENSOR_TYPES = [f"{name}Tensor" for name in ("Bool", "Byte", "Char", "Double", "Float", "Int", "Long", "Short")]
_PATCHES = _Patches(_REPLACEMENTS, {(torch.cuda, name): getattr(torch, name) for name in _TENSOR_TYPES})
