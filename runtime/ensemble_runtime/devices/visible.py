"""``CUDA_VISIBLE_DEVICES``: which GPUs a person, or Slurm, leaves to this process and those that it starts.

Read as CUDA reads it: the list ends at the first entry that names no GPU, so that an empty one, ``-1`` or
``NoDevFiles`` leaves none; one that is named twice leaves none either. Numbers are those of nvidia-smi.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"
_UUID_PREFIXES = ("GPU-", "MIG-")
_INDEX = re.compile(r"\+?\d+")


def parse_visible_devices(wanted: str, gpus: Sequence[Sequence[str]]) -> list[str]:
    """The UUIDs of the devices that are left, in the order of the list.

    Args:
        wanted: The variable's value.
        gpus: For each GPU by its number: its UUID, then those of its MIG instances. Empty: it does not answer.
    """
    found: list[str] = []
    entries = [entry.strip() for entry in wanted.split(",")]
    for entry in entries:
        named = _resolve_entry(entry, gpus)
        if not named or _entry_kind(entry) != _entry_kind(entries[0]):
            break
        if set(named) & set(found):
            return []
        found += named
    return found


def _entry_kind(entry: str) -> str:
    """Numbers, UUIDs of GPUs and those of instances do not go together."""
    return entry[:4] if entry.startswith(_UUID_PREFIXES) else ""


def _resolve_entry(entry: str, gpus: Sequence[Sequence[str]]) -> list[str]:
    """What an entry names: one GPU, which in MIG mode counts as its instances, or one instance."""
    if number := _INDEX.match(entry):  # CUDA takes what an entry begins with, too
        index = int(number[0])
        return _usable_uuids(gpus[index]) if index < len(gpus) else []
    if not entry.startswith(_UUID_PREFIXES):
        return []
    # The beginning of a UUID is enough, if it is that of one alone.
    matching = [(gpu, uuid) for gpu in gpus for uuid in gpu if uuid.startswith(entry)]
    if len(matching) != 1:
        return []
    (gpu, uuid) = matching[0]
    return _usable_uuids(gpu) if uuid == gpu[0] else [uuid]


def _usable_uuids(gpu: Sequence[str]) -> list[str]:
    return list(gpu[1:] or gpu)
