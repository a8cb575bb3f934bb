"""Finds the folds of a network into which the code loads one set of weights after another.

Each set becomes a model of its own, which is a copy of the network with those weights. A server recognizes the set
before each call; see `functions.predict.recognition`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import Any

from ensemble_runtime.programs.functions.layout import ModelIdentity
from ensemble_runtime.programs.functions.predict.methods import CALL, Method, route_method
from ensemble_runtime.programs.functions.predict.weights import MAX_COMPARED_BYTES

_MAX_SETS = 16


class WeightSetFinder:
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
