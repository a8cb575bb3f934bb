"""Runs the modules of a program with GPU code of its own within its worker: side by side, and as CUDA graphs."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress

import torch

from ensemble_runtime.config import Precision
from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.models.modules.batches import Call
from ensemble_runtime.models.modules.conventions import Convention, has_gpu_weights
from ensemble_runtime.models.modules.executor import ModuleExecutor
from ensemble_runtime.models.modules.runner import ModuleRunner
from ensemble_runtime.models.modules.trees import Tree
from ensemble_runtime.programs.calls.module_calls import Results
from ensemble_runtime.programs.calls.module_loading import make_example
from ensemble_runtime.programs.functions.predict.modules import LoadedModule, ProgramModules


class LocalModules:
    """A `ModuleBackend`. A worker runs one record at a time, so there is nothing to batch."""

    device = "cuda"
    outcome = CallOutcome.ENGINE

    def __init__(self, modules: ProgramModules, precision: Precision, *, has_concurrent_requests: bool) -> None:
        """A capture fails the GPU work of other threads, so `has_concurrent_requests` allows none after `warm_up`."""
        self._modules = modules
        self._precision = precision
        """That of the program's only member, which stands for all modules."""
        self._has_concurrent_requests = has_concurrent_requests
        self._executor = ModuleExecutor(torch.device(self.device), returns_to_host=False)
        self._running: dict[str, LoadedModule] = {}
        """By member, the module of its runner."""
        self._called: set[LoadedModule] = set()
        self._lock = threading.RLock()
        self._pid = os.getpid()

    def warm_up(self) -> None:
        """Capture the call that `save` has seen for each module that the program has loaded so far."""
        for member, loaded in self._modules.loaded.items():
            if self._provide_runner(loaded):
                with suppress(Exception):  # the module may reject synthetic values, and then starts without a graph
                    self._executor.warm_up((member,), [make_example(loaded.layout)])
                self._accept_first_changes(loaded)

    def _accept_first_changes(self, loaded: LoadedModule) -> None:
        """A first call may install hooks or fill a cache, which must not count as a change of the module."""
        if loaded not in self._called:
            self._called.add(loaded)
            loaded.state.has_kept_state()

    def can_compute(self, loaded: LoadedModule) -> bool:
        """See `ModuleBackend.can_compute`. This process sees the program's autocast and flags, which may vary."""
        live = Convention.observe(loaded.module, ())
        saved = loaded.layout.convention
        return (live.autocast, live.tf32_flags) == (saved.autocast, saved.tf32_flags) and self._provide_runner(loaded)

    def _provide_runner(self, loaded: LoadedModule) -> bool:
        """Return whether a module has a runner. Its graphs hold the addresses of the weights, and the settings."""
        with self._lock:
            is_usable = os.getpid() == self._pid and has_gpu_weights(loaded.module) and loaded.state.is_unchanged()
            member = loaded.layout.member
            if is_usable and member not in self._running:
                self._running[member] = loaded
                convention = loaded.layout.convention.with_precision(self._precision, loaded.module)
                runner = ModuleRunner(member, loaded.module, loaded.own_method, convention, self._executor.device, 1)
                self._executor.add_runner(runner)
            return is_usable and self._running[member] is loaded

    def compute(self, members: Sequence[str], arguments: Tree, call_own_method: Callable[[], object]) -> Results:
        """See `ModuleBackend.compute`."""
        with self._lock:
            called = self._running[members[0]]
            siblings = filter(None, map(self._modules.loaded.get, members[1:]))
            modules = [called, *filter(self._provide_runner, siblings)]
            call = Call(tuple(loaded.layout.member for loaded in modules), arguments)
            is_only_thread = threading.current_thread() is threading.main_thread() and not self._has_concurrent_requests
            for member in call.members:
                self._executor.runners[member].captures_on_demand = is_only_thread
            try:
                self._executor.run(call)
            except DeviceUnavailableError as error:  # the worker exits once it has replied
                return {members[0]: RuntimeError(str(error))}
            for loaded in modules:
                self._accept_first_changes(loaded)
            return call.results
