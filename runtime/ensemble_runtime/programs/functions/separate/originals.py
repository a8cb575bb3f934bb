"""Computes the calls that do not fit their members, with the models as the user has passed them.

Unless `predict` holds them itself, a transform worker loads one when it is first needed, and computes on the CPU. It
keeps only as many as fit into `budget_bytes`, which the profile of the transforms includes. These outputs pass no cell
and no combiner, so `apply_rule` combines them as those would.
"""

from __future__ import annotations

import gc
import logging
import sys
import threading
import zipfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.config.outputs import compared_output
from ensemble_runtime.config.transforms.base import format_member_output
from ensemble_runtime.config.transforms.spec import Transformable
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.combine.disagreement import SIGNAL_OUTPUTS, output_disagreement
from ensemble_runtime.models.combine.outputs import combine_outputs
from ensemble_runtime.models.devices.placement import Placement
from ensemble_runtime.models.devices.resources import trim_heap
from ensemble_runtime.models.members.postprocess import add_postprocessing, read_outputs
from ensemble_runtime.programs.functions.layout import OriginalLayout
from ensemble_runtime.programs.functions.pickled.archive import MODULES_KEY, list_folders, read_archive
from ensemble_runtime.programs.transforms.base import Array, Tensors, TransformError

logger = logging.getLogger(__name__)

_SMALL_MODELS_BYTES = 2**27
"""Models of this size in all stay loaded together. Larger ones replace each other."""


@dataclass(frozen=True)
class _StoredModel:
    folder: zipfile.Path
    layout: OriginalLayout
    size: int


class OriginalModels:
    """The file `originals` of a saved ensemble."""

    def __init__(self, path: Path, own_modules: Mapping[str, Any]) -> None:
        """`own_modules` are the user's modules that the functions import."""
        self._stored = {}
        # The file stays open, because a later `save` may replace it.
        for folder, layout_json, size in list_folders(zipfile.ZipFile(path)):
            layout = OriginalLayout.model_validate_json(layout_json)
            self._stored[layout.name] = _StoredModel(folder, layout, size)
        sizes = [model.size for model in self._stored.values()]
        self.budget_bytes = max(*sizes, min(sum(sizes), _SMALL_MODELS_BYTES))
        self._own_modules = dict(own_modules)
        self._loaded: dict[str, Mapping[str, Any]] = {}
        """By name, the least recently used first."""
        self._lock = threading.Lock()

    def has_same_members(self, ensemble: Transformable | None) -> bool:
        """Return whether all members' files are those that were written from these models."""
        return not any(_is_replaced(stored.layout, ensemble) for stored in self._stored.values())

    def load(self, name: str, ensemble: Transformable | None) -> Mapping[str, Any]:
        """Return the pickled objects of a model.

        Raises:
            TransformError: It cannot be loaded, or the ensemble serves another file in its place.
        """
        stored = self._stored[name]
        if _is_replaced(stored.layout, ensemble):
            raise TransformError(
                f"a call needs the original model '{name}', but its member's file has been replaced; save the "
                "ensemble again"
            )
        with self._lock:
            objects = self._loaded.pop(name, None) or self._read(stored)
            self._loaded[name] = objects
            return objects

    def _read(self, stored: _StoredModel) -> Mapping[str, Any]:
        name = stored.layout.name
        while stored.size + sum(self._stored[other].size for other in self._loaded) > self.budget_bytes:
            del self._loaded[next(iter(self._loaded))]
            gc.collect()
            trim_heap()
        logger.info("loading the original model '%s' for a call that does not fit its member", name)
        try:
            placement = Placement(widens_halves=stored.layout.widens_halves)
            _, objects = read_archive(stored.folder, threads=1, placement=placement)
        except ModelInvalidError as error:
            raise TransformError(f"the original model '{name}' cannot be loaded: {error}") from error

        sys.modules.update(self._add_modules(objects[MODULES_KEY]))
        return objects

    def _add_modules(self, modules: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the user's modules of all pickles. Each has only those attributes that its own code names."""
        for name, module in modules.items():
            shared = self._own_modules.setdefault(name, module)
            vars(shared).update(vars(module) | vars(shared))
        return self._own_modules


def _is_replaced(layout: OriginalLayout, ensemble: Transformable | None) -> bool:
    if ensemble is None:
        return False
    for member in ensemble.members:
        saved_digest = layout.digests.get(member.name)
        if saved_digest is not None and member.model.sha256 != saved_digest:
            return True
    return False


@dataclass(frozen=True)
class _ComputedModel:
    outputs: Sequence[Array]

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        return list(self.outputs)


def apply_rule(ensemble: Transformable, by_member: Mapping[str, Tensors]) -> Tensors:
    """Return the combined outputs, each member's own and their disagreement, given each model's rows.

    Raises:
        TransformError: The manifest has a member or a stacking model that `save` has not written.
    """
    members = [member for member in ensemble.members if not member.shadow]
    if ensemble.combination.model is not None or any(member.name not in by_member for member in members):
        raise TransformError("the manifest has further models than `save` has written")
    converted = []
    for member in members:
        rows = [by_member[member.name][spec.name].astype(spec.numpy) for spec in read_outputs(ensemble.outputs)]
        model = add_postprocessing(
            ensemble.combination.predictions, member, _ComputedModel(rows), (), ensemble.outputs, probes=False
        )
        converted.append(model.predict(()))

    values = [np.stack(arrays) for arrays in zip(*converted, strict=True)]
    specs = []
    outputs = {}
    for spec, stacked in zip(ensemble.outputs, values, strict=True):
        specs.append(spec.model_copy(update={"shape": stacked.shape[2:]}))
        for member, own_rows in zip(members, stacked, strict=True):
            outputs[format_member_output(spec.name, member.name)] = own_rows
    weights = [member.weight for member in members]
    compared = compared_output(specs)
    if compared is not None:
        spec = specs[compared]
        predictions = (ensemble.combination.of(spec) if spec.kind else ensemble.combination).predictions
        outputs |= zip(SIGNAL_OUTPUTS, output_disagreement(spec, values[compared], weights, predictions).T, strict=True)
    combined = combine_outputs(specs, ensemble.combination, weights, values)
    return outputs | {spec.name: rows for spec, rows in zip(specs, combined, strict=True)}
