"""The settings with which a cell is loaded again after it has failed its self-check, from the least costly on."""

from __future__ import annotations

import copy
import logging
from collections.abc import Mapping
from dataclasses import dataclass

from ensemble_runtime.config import Device, DeviceKind, Engines, Member, Precision
from ensemble_runtime.config.formats import source_info
from ensemble_runtime.models.members.validation import forget_row_independence
from ensemble_runtime.server.cells.instances import list_members
from ensemble_runtime.server.shm.arena import Arena

logger = logging.getLogger(__name__)

_TF32_PRECISIONS = (Precision.FP32, Precision.TF32, Precision.INT8)
"""A GPU computes INT8 members as it does FP32 members."""


@dataclass(frozen=True, slots=True)
class _Remedy:
    disables_tf32: bool = False
    disables_engines: bool = False


class CheckRemedies:
    """Tracks which remedy each cell of one process is loaded with."""

    def __init__(self, arena: Arena, device: Device) -> None:
        self._arena = arena
        self._device = device
        self._current: dict[int, _Remedy] = {}
        self._untried: dict[int, list[_Remedy]] = {}
        self._first_mismatches: dict[int, str] = {}

    def find_hopeless_cell(self, mismatches: Mapping[int, str]) -> int | None:
        """Return a cell among those that have just failed for which no remedy is left."""
        for cell, mismatch in mismatches.items():
            if cell not in self._untried:
                self._untried[cell] = self._list_remedies(cell)
                self._first_mismatches[cell] = mismatch
        return next((cell for cell in mismatches if not self._untried[cell]), None)

    def apply_next(self, mismatches: Mapping[int, str]) -> Arena:
        """Give each of these cells its next remedy, and return a view of the arena with all current remedies."""
        for cell in mismatches:
            self._current[cell] = self._untried[cell].pop(0)
            if self._current[cell].disables_tf32:  # its rounding may have passed for an interaction of rows
                for each in self._arena.geometry.computed[cell]:
                    forget_row_independence(self._arena.tuning_caches[each])
            if self._current[cell].disables_engines:
                self._demote_engines(cell)

        members = list(self._arena.config.members)
        for index in self._list_strict_members():
            members[index] = members[index].model_copy(update={"precision": Precision.FP32_STRICT})
        for cell, remedy in self._current.items():
            if not remedy.disables_engines:
                continue
            for index in list_members(self._arena, cell):
                members[index] = members[index].model_copy(update={"engines": Engines(disable=("*",))})
        view = copy.copy(self._arena)
        view.config = self._arena.config.model_copy(update={"members": tuple(members)})
        return view

    def warn_about_strict_fp32(self) -> None:
        """Log the cells that have passed only without TF32."""
        for cell, remedy in self._current.items():
            if remedy.disables_tf32:
                logger.warning(
                    "%s. It matches without TF32, so it serves in strict FP32, which is slower than its profile; set "
                    "its `precision: FP32Strict`",
                    self._first_mismatches[cell],
                )

    def _list_remedies(self, cell: int) -> list[_Remedy]:
        # TF32 comes first, because a demotion lasts, and would blame an engine for the rounding.
        remedies = [_Remedy(disables_tf32=True)] if self._can_disable_tf32(cell) else []
        if self._list_engines(cell):
            remedies += [_Remedy(each.disables_tf32, disables_engines=True) for each in (_Remedy(), *remedies)]
        return remedies

    def _can_disable_tf32(self, cell: int) -> bool:
        config = self._arena.config
        is_partitioned = config.second_device(cell) is not None
        if self._device.kind is not DeviceKind.GPU or is_partitioned:
            return False
        return all(_may_use_tf32(config.members[index]) for index in list_members(self._arena, cell))

    def _list_strict_members(self) -> set[int]:
        """Return the members that must do without TF32. torch has one switch for all members of a process."""
        members = self._arena.config.members
        strict: set[int] = set()
        for cell, remedy in self._current.items():
            if remedy.disables_tf32:
                strict.update(list_members(self._arena, cell))
        with_global_switch = {index for index, member in enumerate(members) if _has_global_tf32(member)}
        return strict | with_global_switch if strict & with_global_switch else strict

    def _list_engines(self, cell: int) -> list[str]:
        """Return the engines of a cell, or of all members of its fused group."""
        caches = [self._arena.tuning_caches[each] for each in self._arena.geometry.computed[cell]]
        return list(dict.fromkeys(engine for cache in caches for engine in cache.list_selected()))

    def _demote_engines(self, cell: int) -> None:
        engines = self._list_engines(cell)
        if engines:
            logger.error("%s; demoted engine '%s'", self._first_mismatches[cell], ", ".join(engines))
        for each in self._arena.geometry.computed[cell]:
            cache = self._arena.tuning_caches[each]
            cache.demote(*cache.list_selected())


def _may_use_tf32(member: Member) -> bool:
    return member.precision in _TF32_PRECISIONS and source_info(member.model).gpu_framework is not None


def _has_global_tf32(member: Member) -> bool:
    return _may_use_tf32(member) and source_info(member.model).has_global_tf32
