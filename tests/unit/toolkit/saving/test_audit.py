"""The audit hook of `save` stays in a process until that exits."""

from __future__ import annotations

import subprocess
import sys

# Python clears the modules that are still referred to, and begins with the last import.
SCRIPT = """
import os, sys
from ensemblectl.saving.packing import audit

class Finalizer:
    def __del__(self, raise_event=sys.audit):
        raise_event("example")

with audit.receive_audit_events(lambda *_: None):
    os.finalizer = Finalizer()
    sys.remains = audit, os
"""


def test_event_during_the_exit_prints_no_error():
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
