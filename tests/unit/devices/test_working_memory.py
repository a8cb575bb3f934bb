"""What glibc keeps of freed memory, seen from a process of its own."""

from __future__ import annotations

import subprocess
import sys

SCRIPT = """
from pathlib import Path
from ensemble_runtime.devices.resources import trim_heap as drop_freed_memory, retain_freed_memory as keep_memory

def mebibytes():
    line = next(x for x in Path("/proc/self/status").read_text().splitlines() if x.startswith("RssAnon"))
    return int(line.split()[1]) >> 10

keep_memory()
pieces = [bytearray(2**20) for _ in range(200)]
last = pieces.pop()  # stands behind them, so that they are holes
del pieces
kept = mebibytes()
drop_freed_memory()
print(kept, mebibytes())
"""


def test_what_loading_has_freed_is_given_back() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=60, check=True)
    kept, left = map(int, done.stdout.split())
    assert kept > 200 and left < kept - 190
