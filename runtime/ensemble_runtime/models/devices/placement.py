"""Places the torch code and tensors of a notebook on another device. Code without torch does not import it."""

from __future__ import annotations

import io
import pickle
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import IO, Any

from ensemble_runtime.migrations.names import migrate_name
from ensemble_runtime.models.devices.captured_models import load_script_module


@dataclass(frozen=True)
class Placement:
    """The device and the precision that replace those of the notebook."""

    device: str = "cpu"
    widens_halves: bool = False
    """Whether FP16 and BF16 mean FP32, because the weights are converted to that."""
    is_original: bool = False
    """Whether the code names no other device, so that its operators need not be intercepted."""


ON_CPU = Placement()


def apply_placement(placement: Placement | None = ON_CPU) -> AbstractContextManager[Any]:
    """Return a context in which this thread and those that it starts follow a placement, if there is one."""
    if placement is None or placement.is_original or sys.modules.get("torch") is None:
        return nullcontext()
    from ensemble_runtime.models.devices.torch_placement import PlacementMode

    mode = PlacementMode(placement.device, widens_halves=placement.widens_halves)
    mode.covers_threads = True
    return mode


def load_pickle(file: IO[bytes], placement: Placement) -> Any:
    """Load a trusted pickle, with the tensors that were on a GPU on the placement's device."""
    return _Unpickler(file, placement).load()


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: IO[bytes], placement: Placement) -> None:
        super().__init__(file)
        self._placement = placement

    def find_class(self, module: str, name: str) -> Any:
        return find_placed_class(module, name, super().find_class, self._placement)


def find_placed_class(module: str, name: str, find: Callable[[str, str], Any], placement: Placement) -> Any:
    """Return what an unpickler's `find` does for a stored name, or a replacement that loads with a placement."""
    if (module, name) == ("torch.storage", "_load_from_bytes"):  # it has no `map_location`
        return partial(_load_storage, placement)
    if module == "torch.cuda" and name.endswith("Tensor") and placement.device == "cpu":
        module = "torch"
    target = find(*migrate_name(module, name))
    if target is load_script_module:
        return partial(target, device=placement.device, widens_halves=placement.widens_halves)
    return target


def _load_storage(placement: Placement, content: bytes) -> Any:
    from ensemble_runtime.models.devices.torch_placement import load_storage

    return load_storage(io.BytesIO(content), placement.device, widens_halves=placement.widens_halves)
