"""Records which calls of a project use each file, and what the file was before the first of them wrote it."""

from __future__ import annotations

import os
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from ensemblectl.saving.packing.capture.outside import Stamp, stamp_file

IMPORT = 0
"""The number of the call that imports the project."""
_MAX_KEPT_BYTES = 2**26


@dataclass
class FileHistory:
    """All paths are absolute. Each set has numbers of calls."""

    call: int = IMPORT - 1
    """The number of the latest call."""
    reads: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    """The calls that have opened or listed a path, passed it to a library, or polled its modification time."""
    writes: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    """The calls that have opened it in a mode that can write."""
    mentions: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    """The calls in which it was a value of the code."""
    updated: set[str] = field(default_factory=set)
    """The files that one record has read and then overwritten, such as a counter."""
    stamps: dict[str, Stamp] = field(default_factory=dict)
    """The state of each of `writes` before the first."""
    contents: dict[str, bytes] = field(default_factory=dict)
    """Their content at that time, if the code may read it and it is small."""
    appended: set[str] = field(default_factory=set)

    def add_write(self, path: str, flags: int) -> None:
        """Record that a file is about to be opened in a mode that can write."""
        self.writes[path].add(self.call)
        if flags & os.O_APPEND:
            self.appended.add(path)
        if flags & os.O_TRUNC and self.call != IMPORT and self.call in self.reads.get(path, ()):
            self.updated.add(path)
        if path in self.stamps:
            return
        self.stamps[path] = stamp_file(path)
        own, write_ahead_log, _ = self.stamps[path]
        may_be_read = path in self.reads or flags & os.O_RDWR
        has_space = own is not None and own[1] + sum(map(len, self.contents.values())) <= _MAX_KEPT_BYTES
        if may_be_read and has_space and write_ahead_log is None and Path(path).is_file():
            with suppress(OSError):
                self.contents[path] = Path(path).read_bytes()

    def is_written(self, path: str) -> bool:
        """Return whether the code has changed a file that it has opened for writing, or may append to it later."""
        return path in self.stamps and (path in self.appended or self.stamps[path] != stamp_file(path))

    def is_new(self, path: str) -> bool:
        """Return whether the code has created a file."""
        return path in self.stamps and self.stamps[path][0] is None

    def count_reads(self, path: str) -> int:
        """Return the number of records that have read a path."""
        return len(self.reads.get(path, set()) - {IMPORT})
