"""Detects missing waits between CUDA streams with vector clocks, whatever the timing of a run happens to be."""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from dataclasses import dataclass

import pytest

from ensemble_runtime.models.devices.cuda import Event, Stream
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter
from ensemble_runtime.models.engines.cuda.streams import StreamProgram


@dataclass(frozen=True)
class _Access:
    name: str
    actor: object
    tick: int
    memory: range
    writes: bool


class RaceDetector:
    """Records the memory that streams and threads access. Two accesses race if one writes and neither precedes."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.races: set[tuple[str, str]] = set()
        self._clocks: defaultdict[object, Counter] = defaultdict(Counter)
        self._events: dict[int, Counter] = {}
        self._accesses: list[_Access] = []

        def observe(owner, method, record):
            original = getattr(owner, method)
            patch.setattr(owner, method, lambda *args: (record(*args), original(*args))[1])

        def on_copy(name, source, target):
            def record(stream, copy):
                spans = ([_span(getattr(copy, side), copy.size)] for side in (source, target))
                self._access(stream.handle, name, *spans)

            return record

        def on_compute(program, _):
            spans = ([_span(x.at(0), x.shape[0] * x.row_bytes) for x in xs] for xs in (program.inputs, program.outputs))
            self._access(program.stream.handle, "compute", *spans)

        def on_device_copy(stream, target, source, size):
            self._access(stream.handle, "device copy", [_span(source, size)], [_span(target, size)])

        def on_host_read(_, rows, outputs):
            self._access(_thread(), "host read", [_span(x.ctypes.data, x.nbytes) for x in outputs], [])

        observe(Stream, "upload", on_copy("upload", "host_address", "device_address"))
        observe(Stream, "download", on_copy("download", "device_address", "host_address"))
        observe(Stream, "copy_on_device", on_device_copy)
        observe(StreamProgram, "enqueue", on_compute)
        observe(BatchAdapter, "write_outputs", on_host_read)
        observe(Event, "record", self._record_event)
        observe(Event, "wait", lambda event: self._merge(_thread(), self._events.get(event.handle, Counter())))
        observe(Stream, "wait_event", lambda s, event: self._merge(s.handle, self._events.get(event.handle, Counter())))
        observe(Stream, "synchronize", lambda stream: self._merge(_thread(), self._clocks[stream.handle]))

    def _record_event(self, event: Event, stream: Stream) -> None:
        self._events[event.handle] = self._clocks[stream.handle] | self._clocks[_thread()]

    def _merge(self, actor: object, clock: Counter) -> None:
        self._clocks[actor] |= clock

    def _access(self, actor: object, name: str, reads: list[range], writes: list[range]) -> None:
        self._merge(actor, self._clocks[_thread()])  # work is enqueued after everything that its thread has seen
        clock = self._clocks[actor]
        clock[actor] += 1
        for spans, is_write in ((reads, False), (writes, True)):
            for memory in spans:
                for earlier in self._accesses:
                    overlaps = memory.start < earlier.memory.stop and earlier.memory.start < memory.stop
                    if overlaps and (is_write or earlier.writes) and clock[earlier.actor] < earlier.tick:
                        self.races.add((earlier.name, name))
                self._accesses.append(_Access(name, actor, clock[actor], memory, is_write))


def _span(address: int, size: int) -> range:
    return range(address, address + size)


def _thread() -> object:
    return "thread", threading.get_ident()
