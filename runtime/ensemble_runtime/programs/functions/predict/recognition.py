"""Finds the models of a project that have members, whenever its code loads them.

A project creates its models itself, at any time, so the server holds no reference to them. The planned methods of
their classes are watched instead. The first call of each instance computes its fingerprint, and a match attaches it to
the router. Any other instance runs on its own method.

Some code loads the weights of one fold after another into the same network. Each set of weights then has a member.
Its fingerprint is computed only once. After that, a comparison with a copy of its bytes recognizes it, because each
load changes the versions of the tensors.
"""

from __future__ import annotations

import gc
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from operator import attrgetter
from typing import Any

from ensemble_runtime.models.devices.estimator_threads import limit_estimator_threads
from ensemble_runtime.programs.functions.layout import ModelIdentity
from ensemble_runtime.programs.functions.predict.methods import Handler, Method, route_methods, watch_method
from ensemble_runtime.programs.functions.predict.router import Router
from ensemble_runtime.programs.functions.predict.state import ModelState
from ensemble_runtime.programs.functions.project.fingerprints import compute_fingerprint

_MAX_UNKNOWN_SETS = 16
"""After so many fingerprints without a new member, no further one is computed."""


def find_class(module: str, name: str) -> type | None:
    """Return a class if its module has been imported."""
    with suppress(KeyError, AttributeError):
        found = attrgetter(name)(sys.modules[module])
        return found if isinstance(found, type) else None
    return None


class Recognizer:
    """Keeps at most one instance of each model alive, so that a project can still unload its models."""

    def __init__(
        self, identities: Mapping[str, ModelIdentity], methods: Mapping[str, Collection[str]], root: str, router: Router
    ) -> None:
        """`identities` and the planned `methods` are by the models' names. `root` is that of the private copy."""
        self._pending = dict(identities)
        """The models whose classes have not been imported yet."""
        self._weight_sets = {name for name, identity in identities.items() if identity.is_weight_set}
        self._methods = methods
        self._root = root
        self._router = router
        self._names: dict[type, dict[str, str]] = {}
        """By class and fingerprint."""
        self._cast_dtypes: dict[type, set[str]] = {}
        """By class, the dtypes in which a model's digest is known too."""
        self._inspected: dict[int, weakref.ref[Any]] = {}
        self._attached: dict[str, ExitStack] = {}
        self._lock = threading.RLock()

    def watch_classes(self) -> None:
        """Watch the classes that the project has imported since the last call."""
        for name, identity in list(self._pending.items()):
            owner = find_class(identity.module, identity.class_name)
            if owner is None:
                continue
            del self._pending[name]
            self._names.setdefault(owner, {})[identity.fingerprint] = name
            self._names[owner] |= dict.fromkeys(dict(identity.casts).values(), name)
            self._cast_dtypes.setdefault(owner, set()).update(dict(identity.casts))
            for method in self._methods[name]:
                watch_method(owner, method, partial(self._find_handler, method))

    def attach_loaded_models(self) -> None:
        """Recognize the models that exist now. Before a fork, that saves each worker from hashing them."""
        self.watch_classes()
        if not self._names:
            return
        for model in [value for value in gc.get_objects() if type(value) in self._names]:
            # The code may still load the weights of any other, so its first call decides.
            if self._try_attach(model):
                self._mark(model)

    def _find_handler(self, method: str, model: Any) -> Handler | None:
        if id(model) in self._inspected or type(model) not in self._names:
            return None
        # A member has its own copy of the model, with the same fingerprint. It must not take the program's place.
        if not self._router.is_program_calling():
            return None
        return partial(self._call_first, model, method)

    def _call_first(self, model: Any, method: str, own: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        with self._lock:
            if id(model) not in self._inspected:
                self._mark(model)
                self._try_attach(model)
        return getattr(model, method)(*args, **kwargs)

    def _mark(self, model: Any) -> None:
        key = id(model)
        self._inspected[key] = weakref.ref(model, lambda _: self._inspected.pop(key, None))

    def _identify(self, model: Any) -> str | None:
        for dtype in (None, *sorted(self._cast_dtypes[type(model)], reverse=True)):
            name = self._names[type(model)].get(compute_fingerprint(model, self._root, dtype) or "")
            if name is not None:
                return name
        return None

    def _try_attach(self, model: Any) -> bool:
        name = self._identify(model)
        if name is None:
            return False
        if name in self._attached:
            self._attached.pop(name).close()
        limit_estimator_threads(model, 1)
        if name in self._weight_sets:
            sets = WeightSets(model, self._identify, self._router)
            handlers = {method: partial(sets.call_model, method) for method in self._methods[name]}
            self._attached[name] = route_methods(model, handlers)
        else:
            self._attached[name] = self._router.attach(name, model)
        return True


class WeightSets:
    """The sets that one network has had."""

    def __init__(self, network: Any, identify: Callable[[Any], str | None], router: Router) -> None:
        """`identify` returns the name of the model that equals the network as it is now."""
        self._network = network
        self._identify = identify
        self._router = router
        self._states: dict[str, ModelState] = {}
        """By name, with the least recently used first, which is the next one in a loop over the folds."""
        self._unknown_sets = 0

    def call_model(self, method: str, own: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return the output of a call; see `methods.Handler`."""
        name = self._find_known_set() or self._add_set()
        if name is None:
            return own(*args, **kwargs)
        state = self._states[name] = self._states.pop(name)
        handler = self._router.create_handlers(name, state).get(method)
        return own(*args, **kwargs) if handler is None else handler(own, args, kwargs)

    def _find_known_set(self) -> str | None:
        return next((name for name, state in self._states.items() if state.is_unchanged()), None)

    def _add_set(self) -> str | None:
        if self._unknown_sets >= _MAX_UNKNOWN_SETS:
            return None
        name = self._identify(self._network)
        self._unknown_sets += name is None or name in self._states
        if name is not None:
            self._states[name] = ModelState(self._network, is_reloaded=True)
        return name
