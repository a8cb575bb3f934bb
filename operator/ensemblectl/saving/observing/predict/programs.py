"""Runs `predict` as a transform worker will, and intercepts the calls of its models for the tracer.

A live function runs from its pickle, so that `save` sees what a server will, and changes none of the user's objects. A
project has already been imported from its stored copy.
"""

from __future__ import annotations

import io
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

from ensemble_runtime.models.devices.placement import ON_CPU, Placement, apply_placement, load_pickle
from ensemble_runtime.programs.functions.layout import MODELS_KEY
from ensemble_runtime.programs.functions.pickled.archive import MODULES_KEY
from ensemble_runtime.programs.functions.predict.arguments import needs_gradients
from ensemble_runtime.programs.functions.predict.methods import CALL, ROUTED_METHODS, Method, route_method
from ensemble_runtime.programs.functions.predict.native_inputs import pack_native_input, unpack_native_input
from ensemble_runtime.programs.functions.predict.state import ModelState
from ensemble_runtime.programs.functions.structures import flatten_arguments, flatten_output, to_array
from ensemblectl.saving.observing.module_observer import ModuleObserver
from ensemblectl.saving.observing.results import compute_results
from ensemblectl.saving.observing.tracing import CallTracer, TracedCall
from ensemblectl.saving.packing.captures import Captures
from ensemblectl.saving.packing.pickling import pickle_objects
from ensemblectl.saving.reading.definition import LiveModel
from ensemblectl.saving.reading.plain_results import Result
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.plain import Flat, PlainEnsemble, copy_leaf


class ProgramCopy:
    """`predict` and its models, from their pickle. They share no object with the user's."""

    observer: ModuleObserver | None = None
    """It sees the traced calls of torch modules."""

    def __init__(
        self,
        function: Callable[[Any], Any],
        models: Sequence[LiveModel],
        *,
        widens_halves: bool,
        captures: Captures | None = None,
        keeps_gpu: bool = False,
    ) -> None:
        """Raise `SaveError` if the function cannot be pickled. Without `keeps_gpu`, the copy runs on the CPU."""
        self.originals = {model.name: model for model in models}
        self.widens_halves = widens_halves or any(model.widens_halves for model in models)
        pickled = pickle_objects(
            "function 'predict'", {"predict": function}, (), captures=captures, members=models, keeps_models=True
        )
        placement = Placement("cuda") if keeps_gpu else Placement(widens_halves=self.widens_halves)
        self._placement = placement if pickled.header.had_gpu or placement != ON_CPU else None
        self._objects = load_pickle(io.BytesIO(pickled.content), placement)
        self.models: Mapping[str, Any] = self._objects[MODELS_KEY]
        self.states = {name: ModelState(model, patches_torch=False) for name, model in self.models.items()}
        self.unsuitable: dict[str, str] = {}
        """By model, why none of its calls may go to a member."""

    def call(self, argument: Any) -> Any:
        """Return the function's result."""
        with self._activate():
            return self._objects["predict"](argument)

    def repeat_call(self, call: TracedCall) -> Flat:
        """Return the output of a traced call, without the function around it."""
        args, kwargs = call.arguments.copy_value()
        model = self.models[call.model]
        args = pack_native_input(model, call.method, args)
        with self._activate():
            return _copy_output(getattr(model, call.method)(*args, **kwargs))

    @contextmanager
    def _activate(self) -> Iterator[None]:
        with apply_placement(self._placement), _replace_modules(self._objects[MODULES_KEY]):
            yield

    def is_torch_module(self, name: str) -> bool:
        """Return whether a model is one."""
        torch = sys.modules.get("torch")
        return torch is not None and isinstance(self.models[name], torch.nn.Module)

    def observe_module(self, name: str, method: str, own: Method) -> Method:
        """Return a method of a model that also passes its calls to the `observer`."""
        if self.observer is None or method not in (CALL, "forward") or not self.is_torch_module(name):
            return own
        from ensemble_runtime.models.devices.torch_placement import unwrap_module  # it imports torch

        copy = self.models[name]
        model = self.originals[name].original if name in self.originals else copy
        module = unwrap_module(copy)
        call_module = partial(self.observer.call_module, model, module, method if module is copy else CALL, own)
        return lambda *args, **kwargs: call_module(args, kwargs)

    def list_methods(self, name: str) -> Sequence[str]:
        """Return the methods of a model whose calls may be planned."""
        return ROUTED_METHODS


class ImportedProgram(ProgramCopy):
    """The function of a project and its models. This process has imported them as a server will."""

    def __init__(self, function: Callable[[Any], Any], models: Sequence[LiveModel], *, widens_halves: bool) -> None:
        self.originals = {model.name: model for model in models}
        self.widens_halves = widens_halves
        self.models = {model.name: model.original for model in models}
        self.states = {name: ModelState(model, patches_torch=False) for name, model in self.models.items()}
        self.unsuitable = {}
        self._function = function

    def add_model(self, name: str, model: Any) -> None:
        """Trace the calls of a further model from now on."""
        self.models = {**self.models, name: model}
        self.states[name] = ModelState(model, patches_torch=False)

    def remove_model(self, name: str) -> None:
        """Stop tracing a model, if it is traced."""
        self.models = {other: model for other, model in self.models.items() if other != name}

    @contextmanager
    def _activate(self) -> Iterator[None]:
        yield

    def call(self, argument: Any) -> Any:
        """See `ProgramCopy.call`."""
        return self._function(argument)

    def list_methods(self, name: str) -> Sequence[str]:
        """A module's own `predict` has no export, but the forward pass within it does."""
        return (CALL, "forward") if self.is_torch_module(name) else ROUTED_METHODS


@contextmanager
def _replace_modules(modules: Mapping[str, Any]) -> Iterator[None]:
    """Let the copy import the copies of the user's modules, which may hold the models."""
    earlier = {name: sys.modules[name] for name in modules}
    sys.modules.update(modules)
    try:
        yield
    finally:
        sys.modules.update(earlier)


class TracedFunction:
    """Runs the function on the own methods, and passes the outermost calls of its models to a tracer."""

    def __init__(
        self, program: ProgramCopy, tracer: CallTracer, before_call: Callable[[Sequence[Any]], None] | None = None
    ) -> None:
        """`before_call` gets the arrays of each call."""
        self._program = program
        self._tracer = tracer
        self._before_call = before_call
        self._thread = threading.local()

    def call(self, argument: Any) -> Any:
        """Return the function's result."""
        with ExitStack() as undoing:
            for name, model in self._program.models.items():
                methods = self._program.list_methods(name)
                undos = [route_method(model, method, partial(self._trace, name, method)) for method in methods]
                for undo in filter(None, undos):
                    undoing.callback(undo)
                if not any(undos):
                    self._tracer.obstacles[name] = "a plain function has no method that could be replaced"
            return self._program.call(argument)

    def _trace(self, name: str, method: str, own: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if getattr(self._thread, "is_in_call", False):
            return own(*args, **kwargs)
        arguments = self._copy_arguments(name, method, args, kwargs)
        if self._before_call is not None:
            self._before_call(() if arguments is None else arguments.leaves)
        is_unchanged = self._check_state(name)

        self._thread.is_in_call = True
        own = self._program.observe_module(name, method, own)
        try:
            with self._record_writes(name) as written:
                output, seconds = self._tracer.call_model(name, partial(own, *args, **kwargs))
        finally:
            self._thread.is_in_call = False

        if name in self._tracer.effects:
            self._program.unsuitable[name] = f"its own method {self._tracer.effects[name]}"
        elif written or (is_unchanged and self._program.states[name].has_kept_state()):
            self._program.unsuitable[name] = "its own method leaves state behind"
        elif is_unchanged and arguments is not None:
            self._tracer.calls.append(TracedCall(name, method, arguments, _copy_output(output), seconds))
        return output

    def _check_state(self, name: str) -> bool:
        state = self._program.states[name]
        if not state.is_in_eval_mode():
            self._tracer.obstacles.setdefault(name, "it is in training mode; call its `eval()`")
            return False
        if state.is_too_large:
            self._tracer.obstacles.setdefault(name, "its arrays are too large to check for a change before each call")
            return False
        if not state.is_unchanged():
            self._tracer.obstacles.setdefault(name, "the function changes its weights or its settings")
            return False
        return True

    def _record_writes(self, name: str) -> AbstractContextManager[Sequence[str]]:
        if not self._program.is_torch_module(name):
            return nullcontext(())
        from ensemblectl.saving.observing.torch_state import record_writes  # it imports torch

        return record_writes(self._program.models[name])

    def _copy_arguments(self, name: str, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Flat | None:
        try:
            args = unpack_native_input(self._program.models[name], method, args)
            structure, leaves = flatten_arguments((args, kwargs))
        except TypeError as error:
            self._tracer.obstacles.setdefault(name, f"no tensors hold its arguments: {error}")
            return None
        if needs_gradients(leaves):
            self._tracer.obstacles.setdefault(name, "the function takes gradients across its calls")
            return None
        return Flat(structure, list(map(copy_leaf, leaves)))


def _copy_output(output: Any) -> Flat:
    structure, leaves = flatten_output(output, keeps_objects=True, keeps_types=True)
    return Flat(structure, [to_array(leaf).copy() for leaf in leaves])


def run_function(plain: PlainEnsemble, program: ProgramCopy, sample: Sample, tracer: CallTracer) -> list[Result]:
    """With its first two arguments, this is the `Program` of a `predict` or an app."""
    if program.observer is not None:
        program.observer.records += 1
    return compute_results(plain, TracedFunction(program, tracer).call, sample)
