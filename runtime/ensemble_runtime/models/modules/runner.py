"""Calls one module, eagerly or as a CUDA graph, and remembers which shortcuts it allows."""

from __future__ import annotations

import logging
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any

import torch

from ensemble_runtime.checks import tolerances
from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.models.backends.checks import is_out_of_memory, summarize_error
from ensemble_runtime.models.devices.torch_placement import PlacementMode
from ensemble_runtime.models.modules.conventions import Convention
from ensemble_runtime.models.modules.graphs import GraphCache, pretend_capture
from ensemble_runtime.models.modules.independence import has_independent_rows
from ensemble_runtime.models.modules.noise import OutputScales, widen, widen_weights
from ensemble_runtime.models.modules.tokens import Padding
from ensemble_runtime.models.modules.trees import Tree, flatten, rebuild

logger = logging.getLogger(__name__)

_CALLS_BEFORE_CAPTURE = 3
"""A capture takes about as long as this many eager calls, so a rarer shape is not worth one."""
_MAX_REMEMBERED = 4096
"""Clients choose the shapes and the constants, so each table of those starts again at this size."""
_MIXED_DEVICES = re.compile("same device|should be the same|can.t convert cuda")
_NEEDS_CONTIGUOUS = re.compile("contiguous")
_STRICT = Convention(tf32_flags=(False, False))


class ChangedArgumentsError(Exception):
    """A module has written to its arguments, which its caller would not see."""


@dataclass
class FormTraits:
    """What a module has shown for arguments of one structure."""

    calls: int = 0
    """Those that have succeeded alone."""
    has_independent_rows: bool | None = None
    """None until it has been tested."""
    can_capture: bool = True
    padding: Padding = field(default_factory=Padding)
    verified_batches: set[Hashable] = field(default_factory=set)


def require_context(device: Any) -> None:
    """Raise `DeviceUnavailableError` after a fault such as a device-side assertion, which fails all later kernels."""
    if device.type != "cuda":
        return
    try:
        torch.cuda.synchronize()
    except RuntimeError as error:
        raise DeviceUnavailableError(f"the process has lost its GPU: {summarize_error(error)}") from error


class ModuleRunner:
    """Only one thread at a time may use it. Its kernels go to the current stream, which `use_stream` sets."""

    def __init__(
        self, name: str, module: Any, method: Callable[..., Any], convention: Convention, device: Any, max_rows: int
    ) -> None:
        """`method` is the module itself or its `forward`. A batch of several calls has at most `max_rows`."""
        self.name = name
        self.max_rows = max_rows
        self.convention = convention
        self._module = module
        self._method = method
        self._device = device
        self._stream = torch.cuda.Stream() if device.type == "cuda" else None
        self.graphs = None if self._stream is None else GraphCache(self._call_as_it_is)
        self.uses_graphs = self.graphs is not None
        self.captures_on_demand = True
        """Whether a call may cause a capture. No other thread of the process must use the GPU meanwhile."""
        self.has_replayed = False
        """Whether the latest `launch` has replayed a graph."""
        self._needs_placement = False
        self._traits: dict[Hashable, FormTraits] = defaultdict(FormTraits)
        self._eager_calls = Counter[Hashable]()
        self._scales = OutputScales()
        self._noise = 0.0

    def get_traits(self, arguments: Tree) -> FormTraits:
        """Return what is known about arguments of this form."""
        if len(self._traits) > _MAX_REMEMBERED:
            self._traits.clear()
        return self._traits[arguments.describe_form()]

    @contextmanager
    def use_stream(self) -> Iterator[None]:
        """Enqueue the block's kernels on the module's own stream, after those of the current one."""
        if self._stream is not None:
            self._stream.wait_stream(torch.cuda.current_stream())
        stream = nullcontext() if self._stream is None else torch.cuda.stream(self._stream)
        with stream, torch.inference_mode(False), torch.no_grad():
            yield

    def launch(self, arguments: Tree) -> Tree:
        """Start a call. Its output is valid until the next one.

        Raises:
            Exception: Any error of the module.
        """
        converted = self._convert(arguments)
        graph = self.graphs.find(converted) if self.graphs is not None and self.uses_graphs else None
        self.has_replayed = graph is not None
        if graph is not None:
            return graph.replay(converted)
        output = self.call_eagerly(arguments)
        if len(self._eager_calls) > _MAX_REMEMBERED:
            self._eager_calls.clear()
        shapes = arguments.describe_shapes()
        self._eager_calls[shapes] += 1
        if self._eager_calls[shapes] == _CALLS_BEFORE_CAPTURE and self.captures_on_demand:
            self.capture(arguments, output)
        return output

    def call_eagerly(self, arguments: Tree) -> Tree:
        """Return the reference for some arguments.

        Raises:
            Exception: Any error of the module.
        """
        try:
            return self._call_watched(arguments)
        except (RuntimeError, TypeError) as error:
            if self.convention.adds_channels_last and _NEEDS_CONTIGUOUS.search(str(error)):  # as `view` does
                self.convention = self.convention.model_copy(update={"adds_channels_last": False})
                return self.call_eagerly(arguments)
            if self._needs_placement or not _MIXED_DEVICES.search(str(error)):
                raise
        self._needs_placement = True  # code that was written for a CPU creates its tensors there
        return self._call_watched(arguments)

    def _call_watched(self, arguments: Tree) -> Tree:
        converted = self._convert(arguments)
        versions = [tensor._version for tensor in converted.tensors]
        output = self._call_as_it_is(converted)
        if versions != [tensor._version for tensor in converted.tensors]:
            raise ChangedArgumentsError
        return output

    def _convert(self, arguments: Tree) -> Tree:
        return arguments.with_tensors(self.convention.convert(arguments.tensors, self._device))

    def _call_as_it_is(self, converted: Tree, convention: Convention | None = None) -> Tree:
        args, kwargs = rebuild(converted, self._device)
        convention = convention or self.convention
        with self._place_operators(), convention.apply(self._device):
            output = flatten(self._method(*args, **kwargs))
        return output.with_tensors(map(convention.restore_output, output.tensors))

    def _place_operators(self) -> AbstractContextManager[Any]:
        return PlacementMode(str(self._device), widens_halves=False) if self._needs_placement else nullcontext()

    def capture(self, arguments: Tree, expected: Tree) -> None:
        """Add a graph for these shapes, if the module allows one, and its replay returns the eager output."""
        traits = self.get_traits(arguments)
        if self.graphs is None or not self.uses_graphs or not traits.can_capture or self.graphs.is_full:
            return
        converted = self._convert(arguments)
        try:
            graph = self.graphs.capture(converted)
        except Exception as error:  # the module may raise anything
            require_context(self._device)
            if not is_out_of_memory(error):
                traits.can_capture = False
                logger.info("member '%s' runs without CUDA graphs: %s", self.name, summarize_error(error))
            return
        if graph is not None and not self.is_within_noise(expected, graph.replay(converted), arguments):
            self.uses_graphs = False
            logger.warning("member '%s' runs without CUDA graphs, because one has changed its output", self.name)

    def test_rows(self, arguments: Tree) -> None:
        """Find out whether calls of this form may share a batch. The module has accepted these arguments."""
        traits = self.get_traits(arguments)
        try:
            is_independent = arguments.count_rows() > 0 and self._has_independent_rows(arguments)
        except Exception as error:  # the module may raise anything for another number of rows
            require_context(self._device)
            if is_out_of_memory(error):
                return
            is_independent = False
        traits.has_independent_rows = is_independent
        if not is_independent:
            logger.info("member '%s' gets one call at a time, because its rows may depend on each other", self.name)

    def _has_independent_rows(self, arguments: Tree) -> bool:
        with pretend_capture():  # a library's check of a whole mask only chooses a kernel
            return has_independent_rows(self.call_eagerly, arguments)

    def is_within_noise(self, expected: Tree, actual: Tree, arguments: Tree) -> bool:
        """Return whether an output differs from the eager one for some arguments by no more than rounding explains."""
        difference = self._scales.measure_difference(expected, actual)
        if difference > self._get_tolerance():
            self._noise = max(self._noise, self._measure_noise(expected, arguments))
        return difference <= self._get_tolerance()

    def _get_tolerance(self) -> float:
        return tolerances.scale_noise(self._noise, tolerances.MODULE.relative)

    def _measure_noise(self, expected: Tree, arguments: Tree) -> float:
        """Return the difference between the module's own output and that in strict FP32."""
        converted = self._convert(arguments)
        widened = converted.with_tensors(map(widen, converted.tensors))
        try:
            with widen_weights(self._module):
                strict = self._call_as_it_is(widened, _STRICT)
        except Exception:  # the module may convert its tensors to 16 bits itself
            require_context(self._device)
            return _measure_last_bit(expected)
        own = expected.with_tensors(map(widen, expected.tensors))
        noise = self._scales.measure_difference(own, strict.with_tensors(map(widen, strict.tensors)))
        return max(noise if noise < 1 else 0.0, _measure_last_bit(expected))


def _measure_last_bit(output: Tree) -> float:
    """Return the relative step between two floats of the narrowest output."""
    steps = [torch.finfo(tensor.dtype).eps for tensor in output.tensors if tensor.is_floating_point()]
    return float(max(steps, default=0.0))
