"""glibc's retention of freed memory, observed in a subprocess."""

from __future__ import annotations

import subprocess
import sys

SCRIPT = """
from pathlib import Path
from ensemble_runtime.models.devices.resources import retain_freed_memory, trim_heap

def mebibytes():
    line = next(x for x in Path("/proc/self/status").read_text().splitlines() if x.startswith("RssAnon"))
    return int(line.split()[1]) >> 10

retain_freed_memory()
pieces = [bytearray(2**20) for _ in range(200)]
last = pieces.pop()  # keeps the freed blocks away from the top of the heap
del pieces
kept = mebibytes()
trim_heap()
print(kept, mebibytes())
"""


def test_trim_heap_returns_freed_memory() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=60, check=True)
    kept, left = map(int, done.stdout.split())
    assert kept > 200 and left < kept - 190
