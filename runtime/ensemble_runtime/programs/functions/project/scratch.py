"""Temporary folders that processes share, and that are removed after the last one has ended, also by SIGKILL.

A process holds a shared lock on the folder's lease until it ends, and so do its forks. This module also runs as a
small process that waits for the exclusive lock, so it needs only the standard library.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import NoReturn

from ensemble_runtime.programs.functions.project.kept_files import Places, sweep

_PREFIX = "ensembles-project-"
_LEASE = "lease"
_FILL_LOCK = "fill"
_READY = "ready"
_CONTENT = "files"
_PLACES = "places.json"

_removers: list[subprocess.Popen[bytes]] = []
"""They outlive this process, so nothing waits for them."""
_leases: list[int] = []


def share_folder(key: str, fill: Callable[[Path], None]) -> Path:
    """Return the folder of all processes that pass this key. The first of them calls `fill` on it."""
    parent = Path(tempfile.gettempdir()).resolve()
    folder = parent / f"{_PREFIX}{key}"
    while not _try_lease(folder):
        pass
    # The end of a container also ends its removers, but its volume stays for the next one.
    for other in parent.glob(f"{_PREFIX}*"):
        _remove_unused(other, fcntl.LOCK_EX | fcntl.LOCK_NB)

    content = folder / _CONTENT
    with (folder / _FILL_LOCK).open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / _READY).exists():
            _start_remover(folder)
            shutil.rmtree(content, ignore_errors=True)  # an earlier process may have died while it wrote
            content.mkdir()
            fill(content)
            (folder / _READY).touch()
    return content


def request_sweep(places: Places) -> None:
    """Have the files that change in a shared folder moved to their lasting places before it is removed."""
    Path(places.root).with_name(_PLACES).write_text(json.dumps(asdict(places)), "utf-8")


def hold_folders() -> NoReturn:
    """Replace this process, and all its threads, with a small one that only keeps its folders until it is killed."""
    for lease in _leases:
        os.set_inheritable(lease, True)
    os.execv(sys.executable, [sys.executable, "-I", "-S", "-c", "import signal\nwhile True: signal.pause()"])  # noqa: S606


def is_in_scratch(path: object) -> bool:
    """Return whether a path is within such a folder."""
    return f"/{_PREFIX}" in str(path)


def find_original_path(path: str) -> str:
    """Return the path of the machine of `save` for one within such a folder, and any other as it is."""
    _, prefix, rest = path.partition(f"/{_PREFIX}")
    return f"/{rest.partition(f'/{_CONTENT}/')[2]}" if prefix else path


def _try_lease(folder: Path) -> bool:
    """Lease a folder for the life of this process. Return False if it has been removed meanwhile."""
    folder.mkdir(0o700, exist_ok=True)
    try:
        if folder.lstat().st_uid != os.geteuid():
            raise PermissionError(f"{folder} belongs to another user")
        # A fork reopens the files that are open for reading, which would drop the lock.
        lease = os.open(folder / _LEASE, os.O_WRONLY | os.O_CREAT, 0o600)
    except FileNotFoundError:
        return False
    fcntl.flock(lease, fcntl.LOCK_SH)
    if _is_current(lease, folder):
        _leases.append(lease)
        return True
    os.close(lease)
    return False


def _is_current(lease: int, folder: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(lease), (folder / _LEASE).stat())
    except FileNotFoundError:
        return False


def _start_remover(folder: Path) -> None:
    nothing = subprocess.DEVNULL
    command = [sys.executable, "-B", "-E", "-S", "-m", __name__, str(folder)]
    packages = Path(__file__).parents[__name__.count(".")]
    remover = subprocess.Popen(
        command, cwd=packages, stdin=nothing, stdout=nothing, stderr=nothing, start_new_session=True
    )
    _removers.append(remover)


def _remove_unused(folder: Path, lock_flags: int) -> None:
    with suppress(OSError), (folder / _LEASE).open("r+b") as lease:
        if os.fstat(lease.fileno()).st_uid != os.geteuid():  # another user's folder must not direct a sweep
            return
        fcntl.flock(lease, lock_flags)
        if _is_current(lease.fileno(), folder):
            if (folder / _PLACES).exists() and (folder / _READY).exists():
                places = Places(**json.loads((folder / _PLACES).read_bytes()))
                sweep(places, (folder / _READY).stat().st_mtime_ns)
            # Under its name, a new process could lease the folder while it is half removed.
            shutil.rmtree(folder.rename(f"{folder}-{os.getpid()}"), ignore_errors=True)


if __name__ == "__main__":
    _remove_unused(Path(sys.argv[1]), fcntl.LOCK_EX)
