"""The reduced precisions for which this machine's CPU has instructions, found without importing a model library."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Literal

_INSTRUCTIONS = {
    "BF16": {"avx512_bf16", "amx_bf16", "bf16"},
    "FP16": {"avx512_fp16", "amx_fp16", "asimdhp"},
    # Without VNNI, x86 adds pairs of 8-bit products in 16 bits, which saturates.
    "INT8": {"avx512_vnni", "avx_vnni", "amx_int8"},
}


def list_accelerated_precisions() -> list[str]:
    """Return the names of the precisions that this CPU accelerates."""
    return [name for name, needed in _INSTRUCTIONS.items() if needed.intersection(read_cpu_flags())]


def select_weight_bits() -> Literal[7, 8]:
    """Return the size of INT8 weights that this CPU multiplies exactly with its fast instructions."""
    return 8 if "INT8" in list_accelerated_precisions() else 7


@cache
def read_cpu_flags() -> frozenset[str]:
    """Return the instruction set extensions of the first CPU, or none if they are unknown."""
    try:
        lines = Path("/proc/cpuinfo").read_text().partition("\n\n")[0].splitlines()
    except OSError:
        return frozenset()
    return frozenset(flag for line in lines if line.startswith(("flags", "Features")) for flag in line.split()[2:])
