"""Keeps the sample's writes out of the project's folder, in which the old service may still be running.

The survey sees the folder at its own path, through an overlay file system in a private mount namespace. Whatever it
writes there, also through a compiled library or a child process, goes to a temporary upper layer. So no write has to be
undone. Only the files that the project has downloaded or unpacked move into the real folder, to be stored from there.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from ensemblectl.saving.checking import namespaces

_TRIAL_SECONDS = 60.0
_SHARED_MEMORY = "/dev/shm"  # noqa: S108 - `tempfile` creates the folder in it
"""In a container, TMPDIR is itself on an overlay, which cannot be an upper layer."""


@dataclass(frozen=True)
class Overlay:
    """A private view of a folder, or the reason why this system has none."""

    folder: Path
    upper: Path
    """It gets the written files. With an obstacle, it is there for the `diversion`."""
    launcher: Sequence[str] = ()
    """The start of a command that runs with this view."""
    obstacle: str | None = None

    def keep_new_files(self, is_kept: Callable[[Path, os.stat_result], bool]) -> None:
        """Move some of the files that were created in the view into the real folder. None is overwritten."""
        if self.obstacle is not None:
            return
        for source in sorted(self.upper.rglob("*")):
            path = self.folder / source.relative_to(self.upper)
            is_file = source.is_symlink() or source.is_file()  # a removed file has left a device
            if is_file and not os.path.lexists(path) and is_kept(path, source.lstat()):
                path.parent.mkdir(parents=True, exist_ok=True)
                shutil.move(source, path)


@contextmanager
def open_overlay(folder: Path) -> Iterator[Overlay]:
    """Yield the overlay of a folder, and discard its writes afterwards."""
    obstacle = _find_obstacle(folder)
    parents = [tempfile.gettempdir(), _SHARED_MEMORY] if obstacle is None else []
    for parent in parents:
        if not os.access(parent, os.W_OK):
            continue
        with tempfile.TemporaryDirectory(prefix="ensemblectl-", dir=parent) as layers:
            overlay = _prepare_overlay(folder, Path(layers))
            obstacle = _try_launcher(overlay.launcher)
            if obstacle is None:
                yield overlay
                return
    with tempfile.TemporaryDirectory(prefix="ensemblectl-") as upper:
        yield Overlay(folder, Path(upper), obstacle=obstacle)


def _prepare_overlay(folder: Path, layers: Path) -> Overlay:
    upper, work = layers / "upper", layers / "work"
    upper.mkdir()
    work.mkdir()
    request = {"overlay": {"lowerdir": str(folder), "upperdir": str(upper), "workdir": str(work)}}
    return Overlay(folder, upper, [sys.executable, "-I", "-S", namespaces.__file__, json.dumps(request)])


def _find_obstacle(folder: Path) -> str | None:
    if sys.platform != "linux":
        return "that needs Linux"
    for line in Path("/proc/self/mounts").read_bytes().splitlines():
        # The kernel writes a space as an octal escape.
        mount_point = Path(os.fsdecode(line.split()[1].replace(rb"\040", b" ")))
        if folder in mount_point.parents:
            return f"an overlay would hide the mount {mount_point}"
    return None


def _try_launcher(launcher: Sequence[str]) -> str | None:
    """Return the error with which a launcher fails, or None."""
    command = [*launcher, sys.executable, "-I", "-S", "-c", ""]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=_TRIAL_SECONDS)
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    return None if done.returncode == 0 else done.stderr.strip().rpartition("\n")[2]
