"""Takes the place of a model within `predict`. Pickles name `create_proxy` and `bind_method`."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

CALL = "__call__"
ROUTED_METHODS = (CALL, "forward", "predict", "predict_proba", "decision_function")
PROXIES_KEY = "proxies"
"""The entry of the pickled objects that lists all proxies."""

_PLACEMENT_METHODS = {"to", "cuda", "cpu", "float", "half", "bfloat16", "_apply"}
"""The plan decides a member's device and precision."""
_MODE_METHODS = {"eval", "train", "requires_grad_", "zero_grad"}

_current = threading.local()


class Router(ABC):
    """Decides where the calls of one record run."""

    def __init__(self) -> None:
        self.touched: dict[str, str] = {}
        """The models that the code may have changed, each with the first attribute through which it has reached them.

        Their members would not have that change, so their further calls run on the originals too.
        """

    @abstractmethod
    def call_model(self, name: str, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return the output of one of the `ROUTED_METHODS`."""

    @abstractmethod
    def load_original(self, name: str) -> Any:
        """Return the model itself."""

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Receive the calls that this thread makes in the block."""
        outer = getattr(_current, "router", None)
        _current.router = self
        try:
            yield
        finally:
            _current.router = outer


@dataclass
class ProxyState:
    """What a proxy knows about its model without loading it."""

    name: str
    model_class: type
    attributes: frozenset[str]
    """The names of the model's attributes."""
    is_module: bool
    """Whether it is a torch module."""
    create_router: Callable[[], Router] | None = None
    """For a thread that the code has started itself. It is None while the pickle is loaded."""

    def get_router(self) -> Router:
        """Return the router of this thread."""
        router: Router | None = getattr(_current, "router", None)
        if router is not None:
            return router
        if self.create_router is None:
            raise AttributeError(f"model '{self.name}' is not available while the function is loaded")
        return self.create_router()


class ModelProxy:
    """Has the small attributes that the code names. It has no public ones of its own, which would hide the model's."""

    _proxy_state: ProxyState

    @property  # type: ignore[misc]  # `object` also has a setter
    def __class__(self) -> type:
        """Satisfies `isinstance`."""
        state = self._proxy_state
        return type(self) if state.create_router is None else state.model_class

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return _route_call(self._proxy_state, CALL, *args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        state = self._proxy_state
        if name not in state.attributes and not _is_touched(state):
            raise AttributeError(f"'{type(self).__name__}' object has no attribute '{name}'")
        if name in ROUTED_METHODS:
            return partial(_route_call, state, name)
        if state.is_module and name in _PLACEMENT_METHODS:
            return lambda *_, **__: self
        if state.is_module and name in _MODE_METHODS:
            return partial(_set_mode, self, name)
        return getattr(_touch_original(state, name), name)

    def __setattr__(self, name: str, value: Any) -> None:
        vars(self).pop(name, None)
        setattr(_touch_original(self._proxy_state, name), name, value)

    def __setstate__(self, attributes: Mapping[str, Any]) -> None:
        vars(self).update(attributes)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """A copy is one of the model."""
        return _touch_original(self._proxy_state, "copy").__reduce_ex__(protocol)

    def __bool__(self) -> bool:
        return True

    def __len__(self) -> int:
        return len(_touch_original(self._proxy_state, "len"))

    def __getitem__(self, key: Any) -> Any:
        return _touch_original(self._proxy_state, "[]")[key]


def create_proxy(name: str, model_class: type, attributes: frozenset[str], is_module: bool) -> ModelProxy:
    """Return a proxy whose class has the name of the model's, which code may report or branch on."""
    state = ProxyState(name, model_class, attributes, is_module)
    proxy: ModelProxy = type(model_class.__name__, (ModelProxy,), {"_proxy_state": state})()
    return proxy


def bind_method(proxy: ModelProxy, name: str) -> Callable[..., Any]:
    """Stand in for a method that the code has captured. Looking it up now could load the model."""
    return lambda *args, **kwargs: getattr(proxy, name)(*args, **kwargs)


def connect_proxies(objects: Mapping[str, Any], create_router: Callable[[], Router]) -> None:
    """Complete the proxies of a loaded pickle."""
    for proxy in objects[PROXIES_KEY]:
        proxy._proxy_state.create_router = create_router


def _route_call(state: ProxyState, method: str, /, *args: Any, **kwargs: Any) -> Any:
    return state.get_router().call_model(state.name, method, args, kwargs)


def _is_touched(state: ProxyState) -> bool:
    return state.name in state.get_router().touched


def _touch_original(state: ProxyState, attribute: str) -> Any:
    router = state.get_router()
    router.touched.setdefault(state.name, attribute)
    return router.load_original(state.name)


def _set_mode(proxy: ModelProxy, method: str, /, *args: Any, **kwargs: Any) -> ModelProxy:
    """Apply a change of a module's mode. A member is in eval mode and has no gradients already."""
    state = proxy._proxy_state
    flags = (*args, *kwargs.values())
    switches_on = method in ("train", "requires_grad_") and all(flags)
    if switches_on or _is_touched(state):
        getattr(_touch_original(state, method), method)(*args, **kwargs)
    return proxy
