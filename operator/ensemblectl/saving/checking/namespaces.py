"""A script that runs a command in new namespaces: without the network and some paths, or with an overlay on a folder.

Its arguments are the paths as JSON, and then the command. It imports only the standard library, and has one thread,
which a new user namespace requires. Its mounts are private, so no other process sees them.
"""

from __future__ import annotations

import ctypes
import json
import os
import socket
import struct
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

_CLONE_NEWNS = 0x20000
_CLONE_NEWUSER = 0x10000000
_CLONE_NEWNET = 0x40000000
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_PRIVATE = 0x40000
_SIOCSIFFLAGS = 0x8914
_IFF_UP = 1


def _call(name: str, *arguments: object) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")


def _mount(source: str, target: str, kind: str, flags: int, options: bytes | None = None) -> None:
    _call("mount", os.fsencode(source), os.fsencode(target), kind.encode(), ctypes.c_ulong(flags), options)


def _enter_namespaces(flags: int) -> None:
    """A user namespace comes second, because root would lose its access to the files of other users in it."""
    user, group = os.geteuid(), os.getegid()
    try:
        _call("unshare", flags)
    except OSError:
        _call("unshare", _CLONE_NEWUSER | flags)
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
    _mount("none", "/", "", _MS_REC | _MS_PRIVATE)


def _start_loopback() -> None:
    import fcntl  # Windows lacks it, and imports this file for its path

    with socket.socket() as handle:
        fcntl.ioctl(handle, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))


def _create_mount_point(path: Path, *, is_folder: bool) -> None:
    (path if is_folder else path.parent).mkdir(parents=True, exist_ok=True)
    if not path.exists():
        path.touch()


def _hide_paths(hidden: Sequence[str], kept: Sequence[str], links: Mapping[str, str]) -> None:
    """Go from the outside in, so that the innermost decision on a path holds."""
    descriptors = {path: os.open(path, os.O_PATH) for path in kept}
    is_hidden: dict[Path, bool] = {}
    for path in sorted(map(Path, {*hidden, *descriptors})):
        is_within_hidden = next((is_hidden[parent] for parent in path.parents if parent in is_hidden), False)
        is_hidden[path] = str(path) not in descriptors
        if is_hidden[path] == is_within_hidden:
            continue
        if not is_hidden[path]:
            source = f"/proc/self/fd/{descriptors[str(path)]}"
            _create_mount_point(path, is_folder=Path(source).is_dir())
            _mount(source, str(path), "", _MS_BIND | _MS_REC)
        elif path.is_dir():
            _mount("tmpfs", str(path), "tmpfs", 0)
        else:
            _mount(os.devnull, str(path), "", _MS_BIND)
    for name, target in links.items():
        if not Path(name).is_symlink():
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).symlink_to(target)


def _mount_overlay(layers: Mapping[str, str]) -> None:
    """Cover the lower layer with the overlay. The options name descriptors, because a path may have a comma."""
    options = [f"{name}=/proc/self/fd/{os.open(path, os.O_PATH)}" for name, path in layers.items()]
    _mount("overlay", layers["lowerdir"], "overlay", 0, ",".join([*options, "userxattr"]).encode())


if __name__ == "__main__":
    try:
        request = json.loads(sys.argv[1])
        if "overlay" in request:
            _enter_namespaces(_CLONE_NEWNS)
            _mount_overlay(request["overlay"])
        else:
            _enter_namespaces(_CLONE_NEWNS | _CLONE_NEWNET)
            _start_loopback()
            _hide_paths(**request)
        os.execv(sys.argv[2], sys.argv[2:])  # noqa: S606 - the command is that of `save`
    except OSError as error:
        sys.exit(error.strerror)
