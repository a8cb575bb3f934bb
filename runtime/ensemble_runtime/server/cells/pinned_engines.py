"""Reports the pinned engines that a loaded cell does not use."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from fnmatch import fnmatchcase

from ensemble_runtime.config import Device, DeviceKind, Member
from ensemble_runtime.server.shm.arena import Arena

logger = logging.getLogger(__name__)

_DEVICE_KINDS = {"cpu": DeviceKind.CPU, "gpu": DeviceKind.GPU, "stream": DeviceKind.GPU}
"""By the middle part of an engine's name: the only kind of device on which it runs."""


def warn_about_unused_pins(arena: Arena, cell: int, device: Device) -> None:
    """Log a warning for each member of a cell, or of its fused group, that runs without an engine that it pins."""
    config = arena.config
    group = arena.geometry.computed[cell]
    caches = [arena.tuning_caches[each] for each in group]
    if device.kind is DeviceKind.SIMULATED or any(cache.is_postponed() for cache in caches):
        return
    selected = [engine for cache in caches for engine in cache.list_selected()]
    for each in group:
        member = config.members[arena.geometry.member_of[each]]
        hosts = {config.cells[index].device for index in config.cells_of(member.name)}
        other_kinds = {host.kind for host in config.devices if host.name in hosts} - {device.kind}
        unused = list_unused_pins(member, selected, other_kinds)
        if config.second_device(cell) is not None:  # such a cell logs its own choice, and does not always record it
            unused = [pin for pin in unused if ".partition." not in pin]
        if unused:
            logger.warning(
                "member '%s': `engines.pin`: '%s' does not support the member on %s or has failed, so it runs on '%s'; "
                "`ensemblectl up --verbose` logs the engines that were tried",
                *(member.name, ", ".join(unused), device.name, ", ".join(caches[0].list_active())),
            )


def list_unused_pins(member: Member, selected: Sequence[str], other_kinds: set[DeviceKind]) -> list[str]:
    """Return the entries of `engines.pin` that had no effect on a cell.

    Args:
        selected: The engines that the cell uses.
        other_kinds: The other kinds of device that run the member. Their cells report the pins that are for them.
    """
    if member.engines is None:
        return []
    # Pins of one kind are alternatives, of which a cell uses one.
    used_kinds = [_get_kind(engine) for engine in selected if member.is_engine_pinned(engine)]
    unused = []
    for pin in member.engine_pins:
        is_used = any(fnmatchcase(engine, pin) for engine in selected)
        has_used_alternative = any(fnmatchcase(kind, _get_kind(pin)) for kind in used_kinds)
        is_for_other_cells = _DEVICE_KINDS.get(_get_kind(pin).rpartition(".")[2]) in other_kinds
        if not (is_used or has_used_alternative or is_for_other_cells):
            unused.append(pin)
    return unused


def _get_kind(engine: str) -> str:
    """Return an engine's name without its last part, such as ``onnx.stream``."""
    return engine.rpartition(".")[0]
