"""Observes what a live `predict` computes on GPUs. The caller has checked that torch has initialized CUDA.

It needs only the function and its models, however they were loaded. The records run once more for this, because a
dispatch mode may select other kernels than the reference has had.
"""

from __future__ import annotations

import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.weak import WeakIdKeyDictionary

from ensemble_runtime.config import Precision
from ensemble_runtime.models.devices.torch_placement import unwrap_module
from ensemble_runtime.programs.functions.predict.methods import (
    CALL,
    ROUTED_METHODS,
    Method,
    route_method,
    route_methods,
)
from ensemble_runtime.programs.functions.predict.reachable import Reachable
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.module_observer import ModuleObserver
from ensemblectl.saving.observing.tracing import SampleBudget
from ensemblectl.saving.reading.cpu_calls import PRECISIONS, skip_compilation

_PRODUCTS = re.compile(r"mm$|conv(olution|\dd|_)|linear|matmul|einsum|attention|lstm|gru|rnn|transformer")
"""The operators whose dtype is the precision of a network."""
_MAX_OBSERVED_RECORDS = 8
_UTILIZATION_SECONDS = 1.5
"""The driver reports the utilization of its latest period, which lasts up to a second."""
_TRANSFERS = {"_local_scalar_dense", "_to_copy", "copy_", "item", "lift_fresh", "record_stream", "to"}


@dataclass
class GpuUse:
    """The work of the records on GPUs. The function's own code is all but the calls of the named models."""

    models: set[str] = field(default_factory=set)
    """The named models that have computed there."""
    precisions: dict[str | None, Precision] = field(default_factory=dict)
    """Those with 16 bits, by the name of their model. None stands for the own code."""
    has_own_weights: bool = False
    """Whether the own code has run a network there."""
    is_opaque: bool = False
    """Whether the code fails in a dispatch mode, so that its operators are unknown."""
    own_operators: Counter[str] = field(default_factory=Counter)
    own_values: int = 0
    """The most values that those operators have processed for one record."""
    passed_values: int = 0
    """The most values that the named models have taken and returned for one record."""
    devices: set[int] = field(default_factory=set)
    memory_bytes: int = 0
    """The weights, and the peak of a record."""
    peak_bytes: int = 0
    """That peak alone."""
    record_seconds: float = 0.0
    own_seconds: float = 0.0
    """The part of that time outside the calls of the torch modules."""
    foreign_operator: str | None = None
    """An operator of another library, which may compute something else on a CPU."""


def observe_gpu_use(
    function: Any | None,
    models: Mapping[str, Any],
    records: Sequence[Callable[[], object]],
    timed: Sequence[Callable[[], object]],
    modules: ModuleObserver,
) -> GpuUse:
    """Return what a function does on GPUs. Each of `records` and of `timed` calls it once.

    `function` is None for a project, which has this process to itself. `modules` sees the timed calls.
    """
    observer = _Observer()
    budget = SampleBudget()
    with ExitStack() as undoing:
        undoing.enter_context(skip_compilation())
        undoing.enter_context(torch.nn.modules.module.register_module_forward_pre_hook(observer.record_module))
        for name, model in models.items():
            for method in ROUTED_METHODS:
                undo = route_method(model, method, partial(observer.call_model, name))
                if undo is not None:
                    undoing.callback(undo)
        peak_bytes = 0
        for count, run in enumerate(records[:_MAX_OBSERVED_RECORDS], start=1):
            peak_bytes = max(peak_bytes, _measure_peak_bytes(partial(observer.run_record, run)))
            if budget.is_spent(count, 0):
                break

    # A model that no record has called is loaded all the same.
    if function is None:
        resident_bytes = sum(map(torch.cuda.memory_allocated, _list_used_gpus()))
    else:
        resident = [*observer.tensors.keys(), *filter(_is_on_gpu, Reachable(function).tensors)]
        resident_bytes = _sum_storage_bytes(resident)
    observer.use.peak_bytes = peak_bytes
    observer.use.memory_bytes = peak_bytes + resident_bytes
    if observer.use.devices:
        _time_records(observer.use, models, timed, modules)
    return observer.use


class _Observer:
    """Attributes each operator to the named model whose call it is part of, or else to the own code."""

    def __init__(self) -> None:
        self.use = GpuUse()
        self.tensors = WeakIdKeyDictionary()
        """The operands on GPUs. Those that outlive their records are weights or caches."""
        self._thread = threading.local()
        self._values = 0
        self._passed_values = 0

    def run_record(self, run: Callable[[], object]) -> None:
        self._values = self._passed_values = 0
        try:
            with self._observe_operators():
                run()
        except SaveError:
            if self.use.is_opaque:
                raise
            self.use.is_opaque = True
            self.use.devices.add(torch.cuda.current_device())
            run()
        self.use.own_values = max(self.use.own_values, self._values)
        self.use.passed_values = max(self.use.passed_values, self._passed_values)

    def call_model(self, name: str, own: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if self._model is not None:
            return own(*args, **kwargs)
        self._thread.model = name
        try:
            with self._observe_operators():  # the function may have started this thread
                output = own(*args, **kwargs)
        finally:
            self._thread.model = None
        self._passed_values += sum(tensor.numel() for tensor in filter(_is_on_gpu, tree_leaves((args, kwargs, output))))
        return output

    def _observe_operators(self) -> AbstractContextManager[Any]:
        return nullcontext() if self.use.is_opaque else _OperatorMode(self.record_operator)

    @property
    def _model(self) -> str | None:
        return getattr(self._thread, "model", None)

    def record_module(self, module: Any, _: object) -> None:
        """Unlike a mode, this hook also runs in the threads that the function starts."""
        weights = list(filter(_is_on_gpu, module.parameters(recurse=False)))
        self._record_tensors(weights)
        self.use.has_own_weights |= bool(weights) and self._model is None

    def record_operator(self, operator: Any, arguments: Any, result: Any) -> None:
        operands = list(filter(_is_on_gpu, tree_leaves(arguments)))
        self._record_tensors([*operands, *filter(_is_on_gpu, tree_leaves(result))])
        name = operator.overloadpacket.__name__
        has_gpu_result = any(map(_is_on_gpu, tree_leaves(result)))
        if has_gpu_result and self._model is None and operator.namespace != "aten" and not operands:
            self.use.foreign_operator = name
        if not operands or name in _TRANSFERS or operator.is_view:
            return
        is_product = _PRODUCTS.search(name) is not None
        if is_product and operands[0].dtype in PRECISIONS:
            self.use.precisions[self._model] = PRECISIONS[operands[0].dtype]
        if self._model is not None:
            self.use.models.add(self._model)
            return
        self.use.has_own_weights |= is_product and any(isinstance(each, torch.nn.Parameter) for each in operands)
        self.use.own_operators[name.strip("_")] += 1
        self._values += max(tensor.numel() for tensor in filter(_is_on_gpu, tree_leaves((operands, result))))

    def _record_tensors(self, tensors: Iterable[Any]) -> None:
        for tensor in tensors:
            self.tensors[tensor] = None
            self.use.devices.add(tensor.device.index)


class _OperatorMode(TorchDispatchMode):  # type: ignore[misc]
    """Reports each operator, after autocast has converted its operands. It also sees those of TorchScript."""

    def __init__(self, record: Callable[[Any, Any, Any], None]) -> None:
        super().__init__()
        self._record = record

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operator(*args, **(kwargs or {}))
        self._record(operator, (args, kwargs), result)
        return result


def _is_on_gpu(value: object) -> bool:
    return isinstance(value, torch.Tensor) and bool(value.is_cuda)


def _list_used_gpus() -> list[int]:
    return [gpu for gpu in range(torch.cuda.device_count()) if torch.cuda.memory_reserved(gpu)]


def _measure_peak_bytes(run: Callable[[], object]) -> int:
    """Return the memory that a call allocates at its peak, on all GPUs together."""
    gpus = _list_used_gpus()
    before = sum(map(torch.cuda.memory_allocated, gpus))
    for gpu in gpus:
        torch.cuda.reset_peak_memory_stats(gpu)
    run()
    return max(0, int(sum(map(torch.cuda.max_memory_allocated, gpus)) - before))


def _sum_storage_bytes(tensors: Iterable[Any]) -> int:
    storages = [tensor.untyped_storage() for tensor in tensors if tensor.layout is torch.strided]
    return sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())


def _time_records(
    use: GpuUse, models: Mapping[str, Any], records: Sequence[Callable[[], object]], observer: ModuleObserver
) -> None:
    """Set the mean seconds of a record. Its result is on the host, so its kernels have ended."""
    budget = SampleBudget()
    with ExitStack() as undoing:
        undoing.enter_context(skip_compilation())
        for model in models.values():
            if isinstance(model, torch.nn.Module):
                module = unwrap_module(model)
                handlers = {
                    method: partial(observer.call_module, model, module, method) for method in (CALL, "forward")
                }
                undoing.enter_context(route_methods(module, handlers))
        earlier_seconds = observer.seconds, observer.own_method_seconds
        started = time.perf_counter()
        for count, run in enumerate(records, start=1):
            run()
            observer.records += 1
            if budget.is_spent(count, 0):
                break
    use.own_seconds = (time.perf_counter() - started - observer.seconds + earlier_seconds[0]) / count
    use.record_seconds = use.own_seconds + (observer.own_method_seconds - earlier_seconds[1]) / count


def measure_busy_seconds(run: Callable[[], object]) -> float:
    """Return the time in which the kernels of a record run, or 0 if the driver does not report it.

    The kernels of other processes count too, which can only lower the number of workers.
    """
    started = time.perf_counter()
    runs = 0
    while time.perf_counter() - started < _UTILIZATION_SECONDS:
        run()
        runs += 1
    seconds = (time.perf_counter() - started) / runs
    try:
        return seconds * float(torch.cuda.utilization()) / 100
    except Exception:  # NVML has errors of its own, and does not measure a MIG instance
        return 0.0
