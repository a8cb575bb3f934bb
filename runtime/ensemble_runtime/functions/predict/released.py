"""Loads the `predict` of release 0.8.0, whose pickle has a proxy in the place of each model of the file `originals`."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import IO, Any, ClassVar

from ensemble_runtime.devices.placement import Placement, find_placed_class
from ensemble_runtime.functions.originals import OriginalModels
from ensemble_runtime.functions.predict.methods import bind_method

_PROXIES_MODULE = "ensemble_runtime.functions.predict.proxies"
_load_any_state: Callable[[Any], None] = pickle._Unpickler.dispatch[pickle.BUILD[0]]


class ProxyUnpickler(pickle._Unpickler):
    """Puts the models in the place of their proxies. The unpickler in C cannot skip the state of an object."""

    dispatch: ClassVar[dict[int, Any]] = pickle._Unpickler.dispatch.copy()
    stack: list[Any]

    def __init__(self, file: IO[bytes], placement: Placement, originals: OriginalModels) -> None:
        super().__init__(file)
        self.models: dict[str, Any] = {}
        self._placement = placement
        self._originals = originals

    def find_class(self, module: str, name: str) -> Any:
        if module != _PROXIES_MODULE:
            return find_placed_class(module, name, super().find_class, self._placement)
        functions: dict[str, Callable[..., Any]] = {"create_proxy": self._load_model, "bind_method": bind_method}
        return functions[name]

    def _load_model(self, name: str, model_class: type, *_: object) -> Any:
        if name not in self.models:
            model = self._originals.load(name, None)["model"]
            # Each pickle has its own copy of a user's class, and the function may test for that.
            is_copy = type(model) is not model_class and type(model).__qualname__ == model_class.__qualname__
            if is_copy:
                model.__class__ = model_class
            self.models[name] = model
        return self.models[name]

    def _load_state(self) -> None:
        """A proxy's state has copies of attributes, which the model has itself."""
        *_, target, state = self.stack
        if not any(target is model for model in self.models.values()):
            _load_any_state(self)
            return
        self.stack.pop()
        for name, value in state.items():
            if value is target:  # the `module` of a DataParallel, which the original has lost
                vars(target).setdefault(name, value)

    dispatch[pickle.BUILD[0]] = _load_state
