"""Observes which models a project calls. A trace function sees each call, whenever and however its model was loaded.

Some code loads the weights of its folds into one network in turn. Each set of weights then becomes a model of its own,
which is a copy of that network. A server recognizes the set before each call; see `functions.predict.weight_sets`.
"""

from __future__ import annotations

import inspect
import sys
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

from ensemble_runtime.config.base import MAX_MEMBERS
from ensemble_runtime.programs.functions.layout import ModelIdentity
from ensemble_runtime.programs.functions.predict.methods import (
    CALL,
    ROUTED_METHODS,
    Method,
    is_torch_tracing,
    route_method,
)
from ensemble_runtime.programs.functions.predict.recognition import find_class
from ensemble_runtime.programs.functions.predict.weights import MAX_COMPARED_BYTES
from ensemble_runtime.programs.functions.project.fingerprints import compute_fingerprint
from ensemble_runtime.programs.functions.project.loading import list_project_modules
from ensemblectl.saving.packing.user_code import is_user_module, is_user_source
from ensemblectl.saving.project.naming import name_models

_TORCH_FUNCTIONS = ("_wrapped_call_impl", "forward")
_TABULAR_METHODS = ("predict", "predict_proba", "decision_function", "inplace_predict")
_FUNCTIONS = frozenset((*ROUTED_METHODS, *_TORCH_FUNCTIONS))
_TABULAR_LIBRARIES = frozenset(("catboost", "lightgbm", "sklearn", "xgboost"))
_WRAPPER_PACKAGES = ("torch.", "sentence_transformers.")
"""Their modules are single layers, or wrap a network that is found within them."""
_TORCH_CONTAINERS = ("Sequential", "RecursiveScriptModule", "TopLevelTracedModule")
_NO_DIGEST = "it has no digest, because it cannot be pickled"
RELOADED = "the code loads it more than once; keep it in a variable or a cache"

_MAX_SETS = 16


@dataclass
class FoundModel:
    """A model that the sample has called."""

    model: Any
    """Its latest instance."""
    identity: ModelIdentity
    variable: str | None
    """The local variable that has held it in its first call."""
    obstacle: str | None = None
    """Why it cannot be a member."""


class ModelFinder:
    """Finds the outermost models. The steps of a pipeline and the layers of a network are parts of those."""

    def __init__(self, root: Path, *, is_enabled: bool = True) -> None:
        """Unless it `is_enabled`, it observes nothing, and finds no model."""
        self.root = root
        self._is_enabled = is_enabled
        self._found: dict[object, FoundModel] = {}
        self._is_closed = False
        self._seen: dict[int, weakref.ref[Any]] = {}
        self._inner_modules: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        """By their `id`, the torch modules that have run as a part of a model."""
        self._weight_sets: dict[int, _WeightSetFinder] = {}
        """By the `id` of each torch module that is a model."""
        self._opened: set[int] = set()
        self._running: dict[int, type] = {}
        """By thread, the class of the model that it is calling."""

    def count_models(self) -> int:
        """Return the number of different models so far."""
        return len(self._found)

    def list_found(self) -> list[FoundModel]:
        """Return the models so far, which have no names yet."""
        return list(self._found.values())

    @contextmanager
    def observe(self) -> Iterator[None]:
        """Observe the block, and the threads that it starts."""
        if self._is_enabled:
            threading.settrace(self._trace_call)
            sys.settrace(self._trace_call)
        try:
            yield
        finally:
            sys.settrace(None)
            threading.settrace(None)

    def list_models(self, entry_module: str) -> dict[str, FoundModel]:
        """Return the models by their names, in the order of those."""
        found = list(self._found.values())
        self._is_closed = True  # the threads of a pool keep their trace function
        for model in found:
            model.obstacle = model.obstacle or self._find_obstacle(model)
        for model in [model for model in found if model.obstacle is None][MAX_MEMBERS:]:
            model.obstacle = f"an ensemble has at most {MAX_MEMBERS} members"
        modules = sorted(list_project_modules(self.root), key=lambda module: module.__name__ != entry_module)
        names = name_models([(model.model, model.variable) for model in found], modules)
        return dict(sorted(zip(names, found, strict=True), key=lambda pair: pair[0]))

    def split_weight_sets(self, models: Mapping[str, FoundModel]) -> dict[str, FoundModel]:
        """Return the models with one for each set of weights in the place of a network that the code reloads."""
        split = {}
        for name, found in models.items():
            finder = self._weight_sets.get(id(found.model))
            copies = {} if finder is None else finder.adopt_copies()
            if not copies:
                split[name] = found
            for index, (identity, copy) in enumerate(copies.items()):
                marked = identity.model_copy(update={"is_weight_set": True})
                split[f"{name}.weights{index}"] = FoundModel(copy, marked, variable=None)
        return split

    def look_inside(self, outer: FoundModel, obstacle: str) -> None:
        """Find the networks within a model from now on, as if the function called them itself."""
        outer.obstacle = obstacle
        self._opened.add(id(outer.model))

    def list_inner_models(self, name: str, outer: FoundModel) -> dict[str, FoundModel]:
        """Return the outermost networks that have run within a model, by their names."""
        if not _is_torch_module(outer.model):
            return {}
        inner = {}
        for path, module in self._list_inner_networks(name, outer.model):
            found = FoundModel(module, self._identify(module), variable=None)
            found.obstacle = self._find_obstacle(found) if found.identity.fingerprint else _NO_DIGEST
            inner[path] = found
        return inner

    def has_inner_models(self, outer: FoundModel) -> bool:
        """Return whether `list_inner_models` has any, without hashing their weights."""
        return _is_torch_module(outer.model) and any(self._list_inner_networks("", outer.model))

    def _list_inner_networks(self, path: str, parent: Any) -> Iterator[tuple[str, Any]]:
        for name, child in parent.named_children():
            if id(child) in self._inner_modules and _is_model(child, "forward"):
                yield f"{path}.{name}", child
            else:
                yield from self._list_inner_networks(f"{path}.{name}", child)

    def _identify(self, model: Any) -> ModelIdentity:
        owner = type(model)
        fingerprint = compute_fingerprint(model, str(self.root))
        return ModelIdentity(module=owner.__module__, class_name=owner.__qualname__, fingerprint=fingerprint or "")

    def _find_obstacle(self, found: FoundModel) -> str | None:
        identity = found.identity
        if find_class(identity.module, identity.class_name) is not type(found.model):
            return "its class has no importable name"
        if compute_fingerprint(found.model, str(self.root)) != identity.fingerprint:
            return "the function changes its weights or its settings"
        return None

    def _trace_call(self, frame: FrameType, event: str, _: Any) -> Callable[..., Any] | None:
        code = frame.f_code
        if code.co_name not in _FUNCTIONS or not code.co_argcount:
            return None
        if threading.get_ident() in self._running:
            self._record_inner_call(frame)
            return None
        if is_torch_tracing():
            return None
        model = frame.f_locals.get(code.co_varnames[0])
        if id(model) in self._opened:
            return None
        if not _is_model(model, code.co_name) or self._is_part_of_running_model(model, frame):
            return None
        self._running[threading.get_ident()] = type(model)
        if id(model) not in self._seen and not self._is_closed:
            self._add(model, frame)
        if id(model) in self._weight_sets and not self._is_closed:
            self._weight_sets[id(model)].record_call()
        frame.f_trace_lines = False
        return self._trace_return

    def _record_inner_call(self, frame: FrameType) -> None:
        if frame.f_code.co_name in _TORCH_FUNCTIONS:
            module = frame.f_locals.get(frame.f_code.co_varnames[0])
            if _is_torch_module(module):
                self._inner_modules[id(module)] = module

    def _trace_return(self, frame: FrameType, event: str, _: Any) -> Callable[..., Any]:
        if event == "return":
            del self._running[threading.get_ident()]
        return self._trace_return

    def _is_part_of_running_model(self, model: Any, frame: FrameType) -> bool:
        """A forest calls its trees in threads of its own, in which no code of the user runs."""
        has_other_class = any(owner is not type(model) for owner in list(self._running.values()))
        return has_other_class and _find_user_frame(frame) is None

    def _add(self, model: Any, frame: FrameType) -> None:
        key = id(model)
        self._seen[key] = weakref.ref(model, lambda _: self._seen.pop(key, None))
        identity = self._identify(model)
        known = self._found.get(identity)
        if known is not None:
            known.model = model
            known.obstacle = known.obstacle or RELOADED
            return
        caller = _find_user_frame(frame)
        variables = {} if caller is None else caller.f_locals
        holders = {name for name, value in variables.items() if value is model}
        variable = min(holders - {"self"}, default=None)
        obstacle = None if identity.fingerprint else _NO_DIGEST
        self._found[identity] = FoundModel(model, identity, variable, obstacle)
        if _is_torch_module(model):
            self._weight_sets[key] = _WeightSetFinder(model, self._identify)


def _find_user_frame(frame: FrameType) -> FrameType | None:
    caller = frame.f_back
    while caller is not None and not is_user_source(caller.f_code.co_filename):
        caller = caller.f_back
    return caller


def _is_torch_module(value: Any) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.nn.Module)


def _is_model(value: Any, function: str) -> bool:
    """Return whether a call is that of a model for which engines exist."""
    owner = type(value)
    libraries = {base.__module__.partition(".")[0] for base in owner.__mro__}
    for name in libraries & {"keras", "tf_keras"}:
        return isinstance(value, sys.modules[name].Model) and function not in _TORCH_FUNCTIONS
    if "torch" in libraries and isinstance(value, sys.modules["torch"].nn.Module):
        is_layer_or_wrapper = owner.__module__.startswith(_WRAPPER_PACKAGES) and owner.__name__ not in _TORCH_CONTAINERS
        return function in _TORCH_FUNCTIONS and not is_layer_or_wrapper and next(value.parameters(), None) is not None
    is_estimator = bool(libraries & _TABULAR_LIBRARIES) and function in _TABULAR_METHODS and hasattr(owner, "predict")
    return is_estimator and not _has_user_code(value)


def _has_user_code(estimator: Any) -> bool:
    """A member would hold a pickled copy of such code, which has neither the project's files nor its state."""
    parts = [estimator]
    with suppress(Exception):  # a booster has no parameters, and an old pickle may lack one
        parts += estimator.get_params(deep=True).values()
    modules = {getattr(part if inspect.isfunction(part) else type(part), "__module__", "") for part in parts}
    return any(is_user_module(sys.modules.get(name)) for name in modules)


class _WeightSetFinder:
    """Observes the calls of one torch module."""

    def __init__(self, network: Any, identify: Callable[[Any], ModelIdentity]) -> None:
        self._network = network
        self._identify = identify
        self._versions = self._read_versions()
        self._copies: dict[ModelIdentity, Any] = {}
        self._loads: Counter[ModelIdentity] = Counter()
        self._is_hopeless = False

    def _read_versions(self) -> list[int]:
        return [weight._version for weight in self._network.parameters() if not weight.is_inference()]

    def record_call(self) -> None:
        """Copy the network if it has new weights."""
        versions = self._read_versions()
        if versions == self._versions or self._is_hopeless:
            return
        self._versions = versions
        identity = self._identify(self._network)
        self._loads[identity] += 1
        if identity not in self._copies and identity.fingerprint and self._can_copy():
            with suppress(Exception):  # an attribute's own methods may raise anything
                self._copies[identity] = deepcopy(self._network)
        if identity not in self._copies:
            self._is_hopeless = True
            self._copies.clear()

    def _can_copy(self) -> bool:
        weights = [*self._network.parameters(), *self._network.buffers()]
        is_comparable = sum(weight.nbytes for weight in weights) <= MAX_COMPARED_BYTES
        return is_comparable and len(self._copies) < _MAX_SETS and all(weight.is_cpu for weight in weights)

    def adopt_copies(self) -> dict[ModelIdentity, Any]:
        """Return the copy of each set that was loaded repeatedly. From now on, it gets the calls with its weights."""
        self._copies = {identity: copy for identity, copy in self._copies.items() if self._loads[identity] > 1}
        if self._copies:
            for method in (CALL, "forward"):
                route_method(self._network, method, partial(self._call_copy, method))
        return self._copies

    def _call_copy(self, method: str, own: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        copy = self._copies.get(self._identify(self._network))
        has_same_modes = copy is not None and _list_modes(copy) == _list_modes(self._network)
        return getattr(copy, method)(*args, **kwargs) if has_same_modes else own(*args, **kwargs)


def _list_modes(network: Any) -> list[bool]:
    return [module.training for module in network.modules()]
