"""The types of CPU devices: a number of cores and, if it is known, their instruction set, as in `cpu-1-amx`.

A profile of the generic type, such as `cpu-1`, stands in for every instruction set that has none of its own. Runtimes
know only generic types.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache

_LABELS = {
    "amx": "feature.node.kubernetes.io/cpu-cpuid.AMXBF16",
    "avx512bf16": "feature.node.kubernetes.io/cpu-cpuid.AVX512BF16",
    "avx512": "feature.node.kubernetes.io/cpu-cpuid.AVX512F",
    "avx2": "feature.node.kubernetes.io/cpu-cpuid.AVX2",
}
"""The label of Node Feature Discovery for each instruction set, the most capable first."""
_SPECIFIC_TYPE = re.compile(rf"(?:^|(?<=:))(cpu-\d+)-(?:{'|'.join(_LABELS)})(?=:|$)")


def make_cpu_type(cores: int, node_labels: Mapping[str, str]) -> str:
    """Return the type of a node's CPU devices. It is generic if the labels name no instruction set."""
    for name, label in _LABELS.items():
        if node_labels.get(label) == "true":
            return f"cpu-{cores}-{name}"
    return f"cpu-{cores}"


@lru_cache(maxsize=1024)
def to_generic_type(device_type: str) -> str:
    """Return the type of a device or of a pair without instruction sets."""
    return _SPECIFIC_TYPE.sub(r"\1", device_type)


def get_instruction_set_label(cpu_type: str) -> str | None:
    """Return the label of the nodes that have a CPU type's instruction set, or None for a generic type."""
    return _LABELS.get(cpu_type.rpartition("-")[2])


def is_cpu_type(device_type: str) -> bool:
    """Return whether a device type is a set of cores, or a pair of two."""
    return device_type.startswith("cpu-")
