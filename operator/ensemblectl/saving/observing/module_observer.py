"""Observes how a program calls its torch modules, and whether another process could make those calls for it.

It never runs anything itself, so that it can share the few runs that a program with side effects allows. It imports
torch only once it sees a call.
"""

from __future__ import annotations

import hashlib
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from ensemble_runtime.models.modules.conventions import Convention, has_gpu_weights
from ensemble_runtime.programs.functions.layout import ExampleCall
from ensemble_runtime.programs.functions.predict.arguments import needs_gradients
from ensemble_runtime.programs.functions.predict.methods import Method
from ensemble_runtime.programs.functions.predict.state import ModelState
from ensemblectl.saving.running.side_effects import SideEffectWatch

if TYPE_CHECKING:
    from ensemble_runtime.models.modules.trees import Tree

_MAX_SKELETON_BYTES = 2**16
_TAKES_GRADIENTS = "the function takes gradients across its calls"


@dataclass
class ObservedModule:
    """The calls of one module."""

    model: Any
    """The user's object. It keeps the `id` by which the observer knows it."""
    method: str
    convention: Convention | None = None
    example: ExampleCall | None = None
    largest_values: int = -1
    rows: int = 0
    """Those of all calls."""
    arguments: Counter[bytes] = field(default_factory=Counter)
    """The digests of all calls."""
    obstacle: str | None = None
    """Why it must run on its own method."""
    has_varying_convention: bool = False
    """Whether only a process with a GPU could tell how a call is meant."""
    state: tuple[Any, ModelState] | None = None
    """The latest copy that was called, and its snapshot."""

    def reject(self, obstacle: str) -> None:
        """Note the first obstacle."""
        self.obstacle = self.obstacle or obstacle


class ModuleObserver:
    """Collects the calls of all modules of one program."""

    def __init__(self) -> None:
        self._modules: dict[int, ObservedModule] = {}
        self._thread = threading.local()
        self.records = 0
        """Those that the calls belong to. The caller counts them."""
        self.seconds = 0.0
        """The time within `call_module`."""
        self.own_method_seconds = 0.0
        self.watches_effects = False

    def find(self, model: Any) -> ObservedModule | None:
        """Return the calls of one of the user's objects."""
        return self._modules.get(id(model))

    def call_module(
        self, model: Any, module: Any, method: str, own: Method, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Return the output of a call. `module` is the user's `model` without its wrappers, or a copy of that."""
        if getattr(self._thread, "is_in_call", False):
            return own(*args, **kwargs)
        started = time.perf_counter()
        observed = self._modules.setdefault(id(model), ObservedModule(model, method))
        self._thread.is_in_call = True
        try:
            if method != observed.method:
                observed.reject("the function calls both it and its `forward`")
            return self._observe_call(observed, module, lambda: own(*args, **kwargs), (args, kwargs))
        finally:
            self._thread.is_in_call = False
            self.seconds += time.perf_counter() - started

    def _observe_call(self, observed: ObservedModule, module: Any, compute: Callable[[], Any], value: Any) -> Any:
        from ensemblectl.saving.observing.torch_state import record_writes

        state = _check_state(observed, module)
        arguments = _flatten(observed, value, "arguments")
        if needs_gradients(sys.modules["torch"].utils._pytree.tree_leaves(value)):
            observed.reject(_TAKES_GRADIENTS)
        if arguments is not None:
            _add_call(observed, module, arguments)
        digest = None if arguments is None else _hash_tree(arguments)
        random_state = _read_random_state(module)

        effects = SideEffectWatch()
        started = time.perf_counter()
        with record_writes(module) as written, effects.observe() if self.watches_effects else nullcontext():
            output = compute()
        is_random = _read_random_state(module) != random_state
        if has_gpu_weights(module):
            sys.modules["torch"].cuda.synchronize()
        self.own_method_seconds += time.perf_counter() - started

        if effects.effect is not None:
            observed.reject(f"its own method {effects.effect}")
        if is_random:
            observed.reject("it draws random numbers")
        if written or state.has_kept_state():
            observed.reject("its own method leaves state behind")
        if digest is not None:
            observed.arguments[digest] += 1
            later = _flatten(observed, value, "arguments")
            if later is None or _hash_tree(later) != digest:
                observed.reject("it changes its arguments")
        _flatten(observed, output, "output")
        _watch_gradients(observed, output)
        return output


def _check_state(observed: ObservedModule, module: Any) -> ModelState:
    if observed.state is None or observed.state[0] is not module:
        observed.state = module, ModelState(module, patches_torch=False)
    _, state = observed.state
    if not state.is_in_eval_mode():
        observed.reject("it is in training mode; call its `eval()`")
    elif state.is_too_large:
        observed.reject("its arrays are too large to check for a change before each call")
    elif not state.is_unchanged():
        observed.reject("the function changes its weights or its settings")
    return state


def _flatten(observed: ObservedModule, value: Any, part: str) -> Tree | None:
    from ensemble_runtime.models.modules.trees import flatten

    try:
        return flatten(value)
    except TypeError as error:
        observed.reject(f"its {part} cannot be sent to another process: {error}")
        return None


def _add_call(observed: ObservedModule, module: Any, arguments: Tree) -> None:
    from ensemble_runtime.models.modules.trees import is_channels_last

    convention = Convention.observe(module, arguments.tensors)
    if observed.convention is not None:
        settings = [(each.autocast, each.tf32_flags) for each in (convention, observed.convention)]
        observed.has_varying_convention |= settings[0] != settings[1]
    if len(arguments.skeleton) > _MAX_SKELETON_BYTES:
        observed.reject("it takes large arguments that are no tensors")
    observed.rows += max(1, arguments.count_rows())
    values = sum(tensor.numel() for tensor in arguments.tensors)
    if values > observed.largest_values:
        observed.largest_values = values
        observed.convention = convention
        observed.example = ExampleCall(
            skeleton=arguments.skeleton,
            shapes=tuple(tuple(tensor.shape) for tensor in arguments.tensors),
            channels_last=tuple(index for index, tensor in enumerate(arguments.tensors) if is_channels_last(tensor)),
        )


def _hash_tree(tree: Tree) -> bytes:
    hasher = hashlib.sha256(repr(tree.describe_shapes()).encode())
    for tensor in tree.tensors:
        content = tensor.cpu().contiguous().reshape(-1)
        if content.numel():
            hasher.update(np.from_dlpack(content.view(sys.modules["torch"].uint8)).data)
    return hasher.digest()


def _read_random_state(module: Any) -> list[Any]:
    torch = sys.modules["torch"]
    states = [torch.get_rng_state(), *([torch.cuda.get_rng_state()] if has_gpu_weights(module) else [])]
    return [state.numpy().tobytes() for state in states]


def _watch_gradients(observed: ObservedModule, output: Any) -> None:
    """An output from another process has no autograd graph, which a saliency map needs."""
    torch = sys.modules["torch"]
    for leaf in torch.utils._pytree.tree_leaves(output):
        if isinstance(leaf, torch.Tensor) and leaf.grad_fn is not None:
            leaf.register_hook(lambda _: observed.reject(_TAKES_GRADIENTS))
