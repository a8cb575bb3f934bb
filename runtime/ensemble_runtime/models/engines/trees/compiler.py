"""Compiles the tree kernel once for each installation, and loads it. Images run this module when they are built.

numba adds over 100 MiB to a process, and takes seconds to import and to compile. It therefore runs in a child process,
and a server loads the object code with llvmlite alone. The code of every instruction set is stored, and each process
selects the best one that its CPU has, so an image need not be built on the kind of node that runs it.

The code is kept where numba keeps its own: in `__pycache__`, or else in the user's cache folder. It is not kept in the
engine cache, because whoever can write to that volume could then run code.
"""

from __future__ import annotations

import ctypes
import fcntl
import hashlib
import json
import os
import platform
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

_SOURCE = Path(__file__).with_name("kernel.py")
_COMPILE_SECONDS = 300
_CHECKSUM_BYTES = hashlib.sha256().digest_size
_WALK_TABLES = 10
_SIMD_TABLES = 12


class InstructionSet(NamedTuple):
    """A variant of the kernel."""

    name: str
    features: tuple[str, ...]
    """LLVM's names of the CPU features that it needs."""
    split_cost: float
    """The time of one split for a block of rows, in steps of the walk, as measured on a Skylake Xeon."""

    @property
    def flags(self) -> str:
        return ",".join(f"+{feature}" for feature in self.features)


_X86_EXTENSIONS = (
    InstructionSet("AVX-512", ("avx512bw", "bmi2"), split_cost=0.7),
    InstructionSet("AVX2", ("avx2", "bmi2"), split_cost=1.1),
)
_BASELINE = InstructionSet("baseline", (), split_cost=2.2)
"""SSE2 on x86-64 and Neon on Arm, which every such CPU has."""
_INSTRUCTION_SETS = (*_X86_EXTENSIONS, _BASELINE) if platform.machine() == "x86_64" else (_BASELINE,)


class Kernel:
    """The functions `kernel.add_leaves` and `kernel.add_leaves_simd`, and the owner of their executable memory."""

    def __init__(self, code: bytes, instruction_set: InstructionSet) -> None:
        """Link one of the object files in the result of `read_or_compile` into this process."""
        import llvmlite.binding as llvm

        llvm.initialize_native_target()
        llvm.initialize_native_asmprinter()
        llvm.check_jit_execution()  # a security policy may forbid executable memory
        machine = llvm.Target.from_default_triple().create_target_machine(jit=True)
        self._linker = llvm.create_mcjit_compiler(llvm.parse_assembly(""), machine)
        object_file = bytes.fromhex(json.loads(code)[instruction_set.flags])
        self._linker.add_object_file(llvm.ObjectFileRef.from_data(object_file))
        self._linker.finalize_object()
        self.instruction_set = instruction_set
        self.add_leaves = self._bind_function("add_leaves", _WALK_TABLES)
        self.add_leaves_simd = self._bind_function("add_leaves_simd", _SIMD_TABLES)

    def _bind_function(self, name: str, tables: int) -> Callable[..., None]:
        # A call holds the GIL, so two threads never use a forest's work arrays at once.
        pointer = ctypes.c_void_p
        prototype = ctypes.PYFUNCTYPE(None, pointer, pointer, ctypes.c_int64, *[pointer] * tables)
        return prototype(self._linker.get_function_address(name))


def list_instruction_sets() -> list[InstructionSet]:
    """Return the variants that this CPU and its operating system can run, with the fastest first."""
    import llvmlite.binding as llvm

    try:
        available = llvm.get_host_cpu_features()
    except RuntimeError:  # LLVM cannot detect them on every platform
        return [_BASELINE]
    return [each for each in _INSTRUCTION_SETS if all(map(available.get, each.features))]


def has_numba() -> bool:
    """Return whether numba is installed, without importing it."""
    return find_spec("numba") is not None


@cache
def load_kernel(instruction_set: InstructionSet | None = None) -> Kernel:
    """Return a variant of the kernel, by default the fastest, and compile it unless it is cached.

    Raises:
        RuntimeError: numba has failed.
    """
    folders = [_SOURCE.with_name("__pycache__")]
    with suppress(RuntimeError):  # the user has no home folder
        folders.append(Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "ensembles", "kernels"))
    return Kernel(read_or_compile(folders), instruction_set or list_instruction_sets()[0])


def read_or_compile(folders: list[Path]) -> bytes:
    """Return the object code from one of the folders, or compile it and store it in the first writable one, if any."""
    flags = " ".join(each.flags for each in _INSTRUCTION_SETS)
    digest = hashlib.sha256(_SOURCE.read_bytes() + flags.encode()).hexdigest()[:16]
    paths = [folder / f"kernel-{digest}-{platform.machine()}.bin" for folder in folders]
    if code := _read_code(paths):
        return code
    with _SOURCE.open("rb") as lock:
        # Processes start together, and only the first one is to compile.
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
    command = [sys.executable, "-P", str(_SOURCE), *(each.flags for each in _INSTRUCTION_SETS)]
    result = subprocess.run(command, env=environment, capture_output=True, timeout=_COMPILE_SECONDS, check=False)
    if result.returncode:
        cause = result.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise RuntimeError(f"numba cannot compile the kernel: {cause or result.returncode}; upgrade numba")
    return result.stdout


if __name__ == "__main__" and has_numba():
    load_kernel()
