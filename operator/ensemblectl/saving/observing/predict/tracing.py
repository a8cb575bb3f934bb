"""Runs `predict` as a transform worker will, with the original models in place of the members."""

from __future__ import annotations

import io
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

from ensemble_runtime.devices.placement import ON_CPU, apply_placement, load_pickle
from ensemble_runtime.functions.archive import MODULES_KEY
from ensemble_runtime.functions.predict.arguments import needs_gradients
from ensemble_runtime.functions.predict.proxies import Router, connect_proxies
from ensemble_runtime.functions.structures import flatten_arguments, flatten_output, to_array
from ensemblectl.saving.packing.pickling import pickle_objects
from ensemblectl.saving.reading.definition import Model
from ensemblectl.saving.running.plain import Flat, copy_leaf


@dataclass(frozen=True)
class TracedCall:
    """One call of a model that a member could compute."""

    model: str
    method: str
    arguments: Flat
    """The pair of its positional and its keyword arguments."""
    output: Flat


class TracingRouter(Router):
    """Calls the original models, and records that."""

    def __init__(self, models: Mapping[str, Model], before_call: Callable[[Sequence[Any]], None] | None = None) -> None:
        """`before_call` gets the arrays of each call."""
        super().__init__()
        self.calls: list[TracedCall] = []
        self.obstacles: dict[str, str] = {}
        """By model, why some call of it cannot go to a member."""
        self.has_gradients = False
        self._models = models
        self._before_call = before_call

    def load_original(self, name: str) -> Any:
        """See `Router.load_original`."""
        self.obstacles.setdefault(name, f"the code uses its `{self.touched[name]}`")
        return self._models[name].unwrapped

    def call_model(self, name: str, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """See `Router.call_model`."""
        arguments = self._copy_arguments(name, args, kwargs)
        if self._before_call is not None:
            self._before_call(() if arguments is None else arguments.leaves)
        model = self._models[name]
        with model.mode or nullcontext():
            output = getattr(model.unwrapped, method)(*args, **kwargs)
        if arguments is not None and name not in self.touched:
            structure, leaves = flatten_output(output, keeps_objects=True, keeps_types=True)
            arrays = [to_array(leaf).copy() for leaf in leaves]
            self.calls.append(TracedCall(name, method, arguments, Flat(structure, arrays)))
        return output

    def _copy_arguments(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Flat | None:
        try:
            structure, leaves = flatten_arguments((args, kwargs))
        except TypeError as error:
            self.obstacles.setdefault(name, f"its arguments cannot be sent to another process: {error}")
            return None
        self.has_gradients |= needs_gradients(leaves)
        return Flat(structure, list(map(copy_leaf, leaves)))


class ProxiedFunction:
    """A copy of `predict` from its pickle. It shares no object with the user's."""

    def __init__(self, function: Callable[[Any], Any], models: Sequence[Model]) -> None:
        """Raise `SaveError` if the function cannot be pickled."""
        self.models = {model.name: model for model in models}
        pickled = pickle_objects("function 'predict'", {"predict": function}, (), members=models, has_proxies=True)
        self._objects = load_pickle(io.BytesIO(pickled.content), ON_CPU)
        connect_proxies(self._objects, lambda: TracingRouter(self.models))

    def call(self, router: Router, argument: Any) -> Any:
        """Return the function's result, with a router for its calls."""
        with router.activate(), apply_placement(), _replace_modules(self._objects[MODULES_KEY]):
            return self._objects["predict"](argument)


@contextmanager
def _replace_modules(modules: Mapping[str, Any]) -> Iterator[None]:
    """Let the copy import the copies of the user's modules, which may hold the models."""
    earlier = {name: sys.modules[name] for name in modules}
    sys.modules.update(modules)
    try:
        yield
    finally:
        sys.modules.update(earlier)
