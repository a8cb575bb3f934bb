"""Anonymous files in memory, which disappear with their last file descriptor."""

import ctypes
import os

_MFD_CLOEXEC = 1


def create_memory_file(name: str) -> int:
    """Create a memfd, and return its file descriptor."""
    # Builds of Python for an old glibc, such as conda's, lack `os.memfd_create`.
    libc = ctypes.CDLL(None, use_errno=True)
    descriptor: int = libc.memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return descriptor
