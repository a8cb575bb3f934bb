"""Finds the files of a project that its records change unseen: through a compiled library, or an open descriptor."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

from ensemblectl.saving.project.files.access import Accesses
from ensemblectl.saving.project.files.rules import is_log
from ensemblectl.saving.running.side_effects import SideEffectWatch

_CLOCK_STEP_SECONDS = 0.02
"""The kernel's clock for modification times advances in steps of up to half of this."""
_SYSTEM_FOLDERS = ("/dev", "/proc", "/sys")


class FileChanges:
    """Compares the modification times of the files that the code names with the end of its import."""

    def __init__(self, accesses: Accesses, watch: SideEffectWatch) -> None:
        self._accesses = accesses
        self._watch = watch
        self._opened_by_import = set(accesses.written)
        time.sleep(_CLOCK_STEP_SECONDS)
        self._started_ns = time.time_ns()
        time.sleep(_CLOCK_STEP_SECONDS)

    def list_changed_files(self) -> list[Path]:
        """Return those that have changed, without the caches of libraries."""
        own = self._accesses.history.writes.keys()
        return self._select_changed(self._list_unwritten() | self._opened_by_import | own)

    def list_rewritten_files(self) -> list[str]:
        """Return the files that a record may write and read again, although Python itself does not write them."""
        accesses = self._accesses
        changed = self._select_changed(self._list_unwritten() - accesses.databases)
        removed = [Path(name) for name in accesses.removed - accesses.written]
        rewritten = [path for path in (*changed, *removed) if not self._watch.is_temporary(path)]
        return sorted(str(path) for path in rewritten if not is_log(Path(path.name)))

    def _list_unwritten(self) -> set[str]:
        accesses = self._accesses
        return (accesses.read | accesses.passed | accesses.named) - accesses.written

    def _select_changed(self, names: set[str]) -> list[Path]:
        changed = []
        for path in map(Path, sorted(names)):
            is_system_file = any(map(path.is_relative_to, _SYSTEM_FOLDERS)) or "__pycache__" in path.parts
            with suppress(OSError):
                is_recent = self._started_ns <= path.stat().st_mtime_ns <= time.time_ns()
                if is_recent and not is_system_file and self._watch.is_lasting_file(path):
                    changed.append(path)
        return changed
