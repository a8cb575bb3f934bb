"""Computes a worker's calls of the modules that run on a GPU, whether in that GPU's process or in the worker's own.

A program calls its folds one after another, but they could run side by side. So the first call starts all modules that
have always had the same arguments, and each later call takes its result from there if its arguments are indeed equal.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

import torch

from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.models.modules.runner import ChangedArgumentsError
from ensemble_runtime.models.modules.trees import Tree, flatten, rebuild
from ensemble_runtime.programs.functions.predict.arguments import needs_gradients
from ensemble_runtime.programs.functions.predict.methods import Method
from ensemble_runtime.programs.functions.predict.modules import LoadedModule, ProgramModules

_MAX_SHARED_CALLS = 256
"""A loop over folds may be around one over flips or windows, whose outputs then wait for the next fold."""
_MAX_SHARED_BYTES = 2**28

Results = dict[str, Tree | Exception]


class ModuleBackend(Protocol):
    """Runs modules. Several threads may use it."""

    device: str
    """That of the caller's tensors."""
    outcome: CallOutcome

    def warm_up(self) -> None:
        """Prepare for the first request."""

    def can_compute(self, loaded: LoadedModule) -> bool:
        """Return whether the backend would compute what the program's module now does."""

    def compute(self, members: Sequence[str], arguments: Tree, call_own_method: Callable[[], object]) -> Results:
        """Return the result of the first member, which the program is calling, and of some of the others."""


@dataclass(eq=False)
class _SharedCall:
    arguments: Tree
    unread: set[str]
    results: Results = field(default_factory=dict)
    has_ended: threading.Event = field(default_factory=threading.Event)

    @property
    def size(self) -> int:
        trees = [self.arguments, *(result for result in self.results.values() if isinstance(result, Tree))]
        return sum(tensor.nbytes for tree in trees for tensor in tree.tensors)


class ModuleCalls:
    """Its `call_module` is the handler of a worker's `ProgramModules`."""

    def __init__(self, modules: ProgramModules, backend: ModuleBackend) -> None:
        self.count_call: Callable[[str, CallOutcome], None] = lambda *_: None
        self._modules = modules
        self._backend = backend
        self._shared: deque[_SharedCall] = deque(maxlen=_MAX_SHARED_CALLS)
        self._lock = threading.Lock()
        self._thread = threading.local()

    def warm_up(self) -> None:
        """Prepare the backend for the first request."""
        self._thread.is_in_call = True
        self._backend.warm_up()
        self._thread.is_in_call = False

    def call_module(self, loaded: LoadedModule, own: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return the output of a call, or raise the module's own error."""
        if getattr(self._thread, "is_in_call", False):  # one module is a part of another
            return own(*args, **kwargs)
        self._thread.is_in_call = True
        try:
            return self._call_outermost(loaded, own, args, kwargs)
        finally:
            self._thread.is_in_call = False

    def _call_outermost(self, loaded: LoadedModule, own: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        member = loaded.layout.member
        result = self._find_result(loaded, (args, kwargs), partial(own, *args, **kwargs))
        if isinstance(result, CallOutcome):
            self.count_call(member, result)
            return own(*args, **kwargs)
        self.count_call(member, self._backend.outcome)
        if isinstance(result, Exception):
            raise result
        return rebuild(result, self._backend.device)

    def _find_result(
        self, loaded: LoadedModule, value: Any, call_own_method: Callable[[], object]
    ) -> Tree | Exception | CallOutcome:
        """Return the module's result, or else the reason for its own method."""
        if not self._backend.can_compute(loaded):
            return CallOutcome.MODEL_CHANGED
        if torch.is_grad_enabled() and needs_gradients(torch.utils._pytree.tree_leaves(value)):
            return CallOutcome.ARGUMENTS
        try:
            arguments = flatten(value)
        except TypeError:
            return CallOutcome.ARGUMENTS
        result = self._take_result(loaded, arguments, call_own_method)
        return CallOutcome.ARGUMENTS if isinstance(result, ChangedArgumentsError) else result

    def _take_result(
        self, loaded: LoadedModule, arguments: Tree, call_own_method: Callable[[], object]
    ) -> Tree | Exception:
        member = loaded.layout.member
        siblings = [other for other in self._modules.list_siblings(loaded.layout) if other != member]
        shared, is_new = self._claim_call(member, siblings, arguments)
        if is_new:
            try:
                shared.results = self._backend.compute([member, *siblings], arguments, call_own_method)
            finally:
                shared.has_ended.set()
        shared.has_ended.wait()
        if member in shared.results:
            return shared.results[member]
        return self._backend.compute([member], arguments, call_own_method)[member]

    def _claim_call(self, member: str, siblings: Sequence[str], arguments: Tree) -> tuple[_SharedCall, bool]:
        """Return the call that has, or will have, a member's result, and whether the caller must compute it."""
        with self._lock:
            for shared in self._shared:
                if member in shared.unread and shared.arguments.has_same_values(arguments):
                    shared.unread.remove(member)
                    if not shared.unread:
                        self._shared.remove(shared)
                    return shared, False
            if not siblings:
                return _SharedCall(arguments, set()), True

            # The program may write to its tensors before it calls the next fold.
            copies = arguments.with_tensors([tensor.clone() for tensor in arguments.tensors])
            while sum(shared.size for shared in self._shared) > _MAX_SHARED_BYTES:
                self._shared.popleft()
            self._shared.append(_SharedCall(copies, set(siblings)))
            return self._shared[-1], True
