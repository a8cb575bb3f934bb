"""Routes the calls of a network into which the code loads the weights of one fold after another.

Each set of weights has a member. Its fingerprint is computed only once. After that, a comparison with a copy of its
bytes recognizes it, because each load changes the versions of the tensors.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ensemble_runtime.programs.functions.predict.methods import Method
from ensemble_runtime.programs.functions.predict.router import Router
from ensemble_runtime.programs.functions.predict.state import ModelState

_MAX_UNKNOWN_SETS = 16
"""After so many fingerprints without a new member, no further one is computed."""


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
