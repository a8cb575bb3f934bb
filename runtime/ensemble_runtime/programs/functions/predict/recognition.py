"""Finds the models of a project that have members, whenever its code loads them.

The planned methods of their classes are watched. The first call of each instance computes its fingerprint, and a
match attaches it to the router. Any other instance runs on its own method.
"""

from __future__ import annotations

import gc
import sys
import threading
import weakref
from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from operator import attrgetter
from typing import Any

from ensemble_runtime.models.devices.estimator_threads import limit_estimator_threads
from ensemble_runtime.programs.functions.layout import ModelIdentity
from ensemble_runtime.programs.functions.predict.methods import Handler, Method, route_methods, watch_method
from ensemble_runtime.programs.functions.predict.router import Router
from ensemble_runtime.programs.functions.predict.weight_sets import WeightSets
from ensemble_runtime.programs.functions.project.fingerprints import compute_fingerprint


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
        return self._names[type(model)].get(compute_fingerprint(model, self._root) or "")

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
