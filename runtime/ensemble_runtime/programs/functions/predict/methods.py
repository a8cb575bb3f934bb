"""Passes the calls of some methods of a model to a handler. Pickles name `bind_method`.

The model itself does not change. Its class gets a descriptor that returns the own method for any other object, so a
copy or a pickle of the model has nothing of the handler.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any

CALL = "__call__"
ROUTED_METHODS = (CALL, "forward", "predict", "predict_proba", "decision_function", "inplace_predict")

Method = Callable[..., Any]
Handler = Callable[[Method, tuple[Any, ...], dict[str, Any]], Any]
"""Returns the output of a call, given the model's own method, and the positional and the keyword arguments."""


@dataclass(slots=True)
class _Routing:
    handler: Handler
    resume_time: float = 0.0
    """The `time.monotonic` until which the calls bypass the handler."""


class _BoundRoute:
    """Stands in for a bound method, with its attributes and its signature."""

    def __init__(self, own: Method, routing: _Routing) -> None:
        self.__wrapped__ = own
        self._routing = routing

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        # A trace would keep a member's output as a constant.
        if monotonic() < self._routing.resume_time or is_torch_tracing():
            return self.__wrapped__(*args, **kwargs)
        return self._routing.handler(self.__wrapped__, args, kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self.__wrapped__,)


class _RoutingDescriptor:
    """Takes the place of a method in a class."""

    def __init__(self, own: Any) -> None:
        self.own = own
        self.routings: dict[int, _Routing] = {}
        """By the `id` of each routed object."""
        self.find_handler: Callable[[Any], Handler | None] | None = None
        """See `watch_method`."""

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        own = self.own.__get__(instance, owner)
        routing = self.routings.get(id(instance))
        if routing is not None:
            return own if monotonic() < routing.resume_time else _BoundRoute(own, routing)
        handler = None if self.find_handler is None else self.find_handler(instance)
        return own if handler is None else _BoundRoute(own, _Routing(handler))

    def __reduce__(self) -> tuple[Any, ...]:
        """A class that is pickled with its code gets its own method back."""
        return next, (iter([self.own]),)


def route_method(model: Any, name: str, handler: Handler) -> Callable[[], object] | None:
    """Route a method, and return the function that undoes that. The caller keeps the model alive meanwhile.

    Returns None if the method cannot be replaced, as for a plain function or a compiled class.
    """
    if not hasattr(model, name):  # TorchScript also stores a method among the attributes on its first use
        return None
    attributes = getattr(model, "__dict__", {})
    if name != CALL and name in attributes:
        own = attributes[name]
        attributes[name] = _BoundRoute(own, _Routing(handler))
        return partial(attributes.update, {name: own})
    return _route_in_class(model, name, handler)


def route_methods(model: Any, handlers: Mapping[str, Handler]) -> ExitStack:
    """Route each method that can be replaced. Closing the result restores them."""
    undoing = ExitStack()
    for name, handler in handlers.items():
        undo = route_method(model, name, handler)
        if undo is not None:
            undoing.callback(undo)
    return undoing


def _route_in_class(model: Any, name: str, handler: Handler) -> Callable[[], object] | None:
    owner = type(model)
    defined = vars(owner).get(name)
    descriptor = None if isinstance(model, partial) else _provide_descriptor(owner, name)
    if descriptor is None:
        return None
    descriptor.routings[id(model)] = _Routing(handler)
    if descriptor is defined:
        return partial(descriptor.routings.pop, id(model))
    return partial(delattr, owner, name) if defined is None else partial(setattr, owner, name, defined)


def watch_method(owner: type, name: str, find_handler: Callable[[Any], Handler | None]) -> None:
    """Ask for the handler of each object of a class that is not routed, for the life of the process."""
    descriptor = _provide_descriptor(owner, name)
    if descriptor is not None:
        descriptor.find_handler = find_handler


def _provide_descriptor(owner: type, name: str) -> _RoutingDescriptor | None:
    defined = vars(owner).get(name)
    if isinstance(defined, _RoutingDescriptor):
        return defined
    own = next((vars(base)[name] for base in owner.__mro__ if name in vars(base)), None)
    is_method = hasattr(own, "__get__") and not inspect.isdatadescriptor(own)
    if not is_method:
        return None
    descriptor = _RoutingDescriptor(own)
    try:
        setattr(owner, name, descriptor)
    except TypeError:  # the class is compiled
        return None
    return descriptor


def _find_routing(model: Any, name: str) -> _Routing | None:
    attribute = inspect.getattr_static(model, name, None)
    if isinstance(attribute, _RoutingDescriptor):
        return attribute.routings.get(id(model))
    return attribute._routing if isinstance(attribute, _BoundRoute) else None


def suspend_route(model: Any, name: str, seconds: float) -> None:
    """Give a model its plain method back for a while. No handler sees those calls."""
    routing = _find_routing(model, name)
    if routing is not None:
        routing.resume_time = monotonic() + seconds


def is_routed(model: Any) -> bool:
    """Return whether the calls of some method of a model go to a handler, now or after a suspension."""
    for name in ROUTED_METHODS:
        if isinstance(getattr(model, name, None), _BoundRoute) or _find_routing(model, name) is not None:
            return True
    return False


def get_own_attribute(value: Any) -> Any:
    """Return an attribute of a class or of a model as it was before `route_method`."""
    while isinstance(value, _RoutingDescriptor):
        value = value.own
    return value.__wrapped__ if isinstance(value, _BoundRoute) else value


def bind_method(model: Any, name: str) -> Method:
    """Stand in for a method that the code has captured. It is looked up late, when it may have been routed."""
    return partial(_call_method, model, name)


def _call_method(model: Any, name: str, /, *args: Any, **kwargs: Any) -> Any:
    return getattr(model, name)(*args, **kwargs)


def is_torch_tracing() -> bool:
    """Return whether `torch.jit.trace`, `torch.export` or an ONNX export is running."""
    compiler = sys.modules.get("torch.compiler")
    if compiler is None:
        return False
    is_exporting = getattr(compiler, "is_compiling", bool)  # torch 2.2 lacks it
    return sys.modules["torch"]._C._is_tracing() or bool(is_exporting())
