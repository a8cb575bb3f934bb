"""Compiles the tree kernel once for each installation, and loads it. Images run this module when they are built.

numba adds over 100 MiB to a process, and takes seconds to import and to compile. It therefore runs in a child process,
and workers load the object code with llvmlite alone.

The code is kept where numba keeps its own: in `__pycache__`, or else in the user's cache folder. It is not kept in the
engine cache, because whoever can write to that volume could then run code.
"""

from __future__ import annotations

import ctypes
import fcntl
import hashlib
import os
import platform
import subprocess
import sys
from contextlib import suppress
from functools import cache
from importlib.util import find_spec
from pathlib import Path

_SOURCE = Path(__file__).with_name("kernel.py")
_COMPILE_SECONDS = 300
_CHECKSUM_BYTES = hashlib.sha256().digest_size
_TABLES = 10
# A call holds the GIL, so two threads never use a forest's work arrays at once.
_PROTOTYPE = ctypes.PYFUNCTYPE(None, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int64, *[ctypes.c_void_p] * _TABLES)


class Kernel:
    """The function `kernel.add_leaves`, and the owner of its executable memory."""

    def __init__(self, code: bytes) -> None:
        """Link an object file into this process."""
        import llvmlite.binding as llvm

        llvm.initialize_native_target()
        llvm.initialize_native_asmprinter()
        llvm.check_jit_execution()  # a security policy may forbid executable memory
        machine = llvm.Target.from_default_triple().create_target_machine(jit=True)
        self._linker = llvm.create_mcjit_compiler(llvm.parse_assembly(""), machine)
        self._linker.add_object_file(llvm.ObjectFileRef.from_data(code))
        self._linker.finalize_object()
        self.add_leaves = _PROTOTYPE(self._linker.get_function_address("add_leaves"))


def has_numba() -> bool:
    """Return whether numba is installed, without importing it."""
    return find_spec("numba") is not None


@cache
def load_kernel() -> Kernel:
    """Return the kernel, and compile it unless it is cached.

    Raises:
        RuntimeError: numba has failed.
    """
    folders = [_SOURCE.with_name("__pycache__")]
    with suppress(RuntimeError):  # the user has no home folder
        folders.append(Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "ensembles", "kernels"))
    return Kernel(read_or_compile(folders))


def read_or_compile(folders: list[Path]) -> bytes:
    """Return the object code from one of the folders, or compile it and store it in the first writable one, if any."""
    digest = hashlib.sha256(_SOURCE.read_bytes()).hexdigest()[:16]
    paths = [folder / f"kernel-{digest}-{platform.machine()}.bin" for folder in folders]
    if code := _read_code(paths):
        return code
    with _SOURCE.open("rb") as lock:
        # Workers start together, and only the first one is to compile.
        with suppress(OSError):  # some network filesystems have no such locks
            fcntl.flock(lock, fcntl.LOCK_EX)
        if code := _read_code(paths):
            return code
        code = _run_numba()
        for path in paths:
            with suppress(OSError):
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(hashlib.sha256(code).digest() + code)
                break
    return code


def _read_code(paths: list[Path]) -> bytes | None:
    """Return the code in the first file that is neither missing nor damaged."""
    for path in paths:
        with suppress(OSError):
            content = path.read_bytes()
            code = content[_CHECKSUM_BYTES:]
            if hashlib.sha256(code).digest() == content[:_CHECKSUM_BYTES]:
                return code
    return None


def _run_numba() -> bytes:
    # The user's settings, such as NUMBA_DISABLE_JIT, are meant for their own code.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("NUMBA_")}
    environment["NUMBA_CPU_NAME"] = "generic"
    command = [sys.executable, "-P", str(_SOURCE)]
    result = subprocess.run(command, env=environment, capture_output=True, timeout=_COMPILE_SECONDS, check=False)
    if result.returncode:
        cause = result.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise RuntimeError(f"numba cannot compile the kernel: {cause or result.returncode}; upgrade numba")
    return result.stdout


if __name__ == "__main__" and has_numba():
    load_kernel()
