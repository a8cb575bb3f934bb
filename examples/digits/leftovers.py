"""Detects processes, shared memory and sockets that outlive a server."""

from __future__ import annotations

import socket
from dataclasses import dataclass
from pathlib import Path

SHARED_MEMORY = Path("/dev/shm")


@dataclass(frozen=True)
class Process:
    """A process from /proc; the start time distinguishes it from a later one with the same PID."""

    pid: int
    parent: int
    state: str
    start: int


@dataclass(frozen=True)
class Belongings:
    """A server's resources: PIDs with start times, shared-memory inodes, and the listening address."""

    processes: frozenset[tuple[int, int]]
    shared_memory: frozenset[int]
    address: tuple[str, int]

    def left(self) -> list[str]:
        """Describe each resource that still exists."""
        running = {(p.pid, p.start) for p in _processes() if p.state != "Z"}
        mapped = {inode for pid, _ in running for inode in _mapped(pid)}
        named = {path.stat().st_ino for path in SHARED_MEMORY.iterdir()}
        with socket.socket() as probe:
            answers = probe.connect_ex(self.address) == 0
        return [
            *(f"process {pid}" for pid, _ in sorted(self.processes & running)),
            *(f"shared memory with inode {inode}" for inode in sorted(self.shared_memory & (mapped | named))),
            *([f"a socket on port {self.address[1]}"] if answers else []),
        ]


def belongings(root: int, address: tuple[str, int]) -> Belongings:
    """Collect the resources of a process and all its descendants."""
    processes = _processes()
    family = {root}
    while grown := {p.pid for p in processes if p.parent in family} - family:
        family |= grown
    return Belongings(
        processes=frozenset((p.pid, p.start) for p in processes if p.pid in family),
        shared_memory=frozenset(inode for pid in family for inode in _mapped(pid)),
        address=address,
    )


def _processes() -> list[Process]:
    return [p for path in Path("/proc").glob("[0-9]*") if (p := _process(path)) is not None]


def _process(path: Path) -> Process | None:
    try:
        # Fields after "pid (name)": state, parent, ..., and the start time as the twentieth.
        fields = (path / "stat").read_text().rpartition(")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return None
    return Process(int(path.name), int(fields[1]), fields[0], int(fields[19]))


def _mapped(pid: int) -> set[int]:
    """Return the inodes of the shared-memory files that a process maps, including unlinked ones."""
    try:
        lines = Path(f"/proc/{pid}/maps").read_text().splitlines()
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return set()
    return {int(line.split()[4]) for line in lines if f" {SHARED_MEMORY}/" in line}
