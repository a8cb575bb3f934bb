"""Mutations of the stream executor on the CUDA stubs: verification or the race detector must catch each of them."""

from __future__ import annotations

import numpy as np
import pytest

from ensemble_runtime.config import Engines
from ensemble_runtime.models.devices.cuda import CudaContext, Event, Stream
from ensemble_runtime.models.engines.cuda import onnx_graphs, streams
from ensemble_runtime.models.engines.cuda.executor import SyncExecutor
from ensemble_runtime.models.engines.cuda.memory import DeviceInputs
from ensemble_runtime.models.engines.cuda.onnx_graphs import OnnxCompiler
from ensemble_runtime.models.engines.cuda.selection import select_executor, stream_candidates
from ensemble_runtime.models.engines.cuda.streams import StreamExecutor, padded_sizes
from support.gpu import member_checks
from support.gpu.fake_gpu import DEVICE, at
from support.gpu.member_checks import LARGE, LARGEST, SMALL, Member, request_ids
from support.gpu.race_detector import RaceDetector

GRAPHS = Engines(pin=("onnx.stream.cuda-graph",))


@pytest.fixture
def member(gpu, tmp_path):
    return Member(tmp_path, "onnx", LARGE, DEVICE)


def select(member, *, is_mirrored=True):
    uploads = DeviceInputs(CudaContext(), [member.x], is_mirrored=is_mirrored)
    pinned, adapter = member.member.model_copy(update={"engines": GRAPHS}), member.adapter()
    return adapter, select_executor(pinned, member.inputs, adapter, LARGEST, uploads)


def skip_upload(patch):
    patch.setattr(DeviceInputs, "upload_missing", lambda *_: None)


def skip_graph(size):
    def mutate(patch):
        bind = OnnxCompiler._bind
        patch.setattr(OnnxCompiler, "_bind", lambda *args: (lambda: None) if args[-1] == size else bind(*args))

    return mutate


def mutate_outputs(patch, change):
    finish = StreamExecutor._finish

    def mutated(self, batch):
        result, (table,) = finish(self, batch), self._adapter.outputs
        table[batch.rows] = change(table[batch.rows].copy())
        return result

    patch.setattr(StreamExecutor, "_finish", mutated)


def swap_two_rows(patch):
    mutate_outputs(patch, lambda rows: rows[[0, 1, 3, 2]] if len(rows) == 4 else rows)


def return_stale_output(patch):
    earlier = []

    def change(rows):
        earlier.append(rows)
        return earlier[-2] if len(rows) == 1 == len(earlier[-2]) else rows

    mutate_outputs(patch, change)


def share_buffers_between_batches(patch):
    """The fault shows only with several batches in flight."""
    buffers, create = [], streams._BatchBuffers
    patch.setattr(
        streams, "_BatchBuffers", lambda *args: buffers[0] if buffers else buffers.append(create(*args)) or buffers[0]
    )


MUTATIONS = {
    "skipped upload": skip_upload,
    **{f"skipped graph of size {size}": skip_graph(size) for size in padded_sizes(LARGEST)},
    "swapped rows": swap_two_rows,
    "stale output": return_stale_output,
    "shared buffers": share_buffers_between_batches,
}


@pytest.mark.parametrize("is_mirrored", [True, False], ids=["mirror", "own uploads"])
def test_sound_executor_is_accepted_and_has_no_race(member, monkeypatch, is_mirrored):
    adapter, executor = select(member, is_mirrored=is_mirrored)
    assert isinstance(executor, StreamExecutor)
    assert find_races(member, adapter, executor, monkeypatch) == set()
    member.check(adapter, [*range(6), 7, 9, 20, 30])


@pytest.mark.parametrize("name", MUTATIONS)
def test_mutated_executor_is_rejected(member, monkeypatch, caplog, name):
    MUTATIONS[name](monkeypatch)
    adapter, executor = select(member)
    assert isinstance(executor, SyncExecutor)
    assert "outputs differ from the reference" in caplog.text
    executor.begin(slice(0, 6), np.arange(6))()()
    member.check(adapter, slice(0, 6))


def test_engine_is_not_used_if_outputs_never_differ(gpu, tmp_path, monkeypatch, caplog):
    save = member_checks.save_onnx
    monkeypatch.setattr(member_checks, "save_onnx", lambda path, kernel, matrix: save(path, 0 * kernel, matrix))
    _, executor = select(Member(tmp_path, "onnx", SMALL, DEVICE))
    assert isinstance(executor, SyncExecutor)
    assert "nothing was verified" in caplog.text


def find_races(member, adapter, executor, patch, drop=lambda: None):
    detector = RaceDetector(patch)
    drop()
    batches = [slice(0, 6), [7, 9, 30], slice(20, 21)]
    for turn in range(3):
        launches = [executor.begin(rows, request_ids(rows, 100 * turn + 10 * i)) for i, rows in enumerate(batches)]
        for finish in [launch() for launch in launches]:
            finish()
    for stream in (executor._program.stream, executor._download_stream):
        stream.synchronize()
    return detector.races


@pytest.mark.parametrize(
    ("dropped", "race"),
    [
        ("upload", ("upload", "device copy")),
        ("compute", ("device copy", "download")),
        ("download", ("download", "host read")),
    ],
)
def test_dropped_wait_is_a_race(member, monkeypatch, dropped, race):
    adapter, executor = select(member)
    waiting = {"upload": executor._program.stream, "compute": executor._download_stream}.get(dropped)

    def drop():
        wait = Stream.wait_event
        monkeypatch.setattr(Stream, "wait_event", lambda stream, event: stream is waiting or wait(stream, event))
        if waiting is None:
            monkeypatch.setattr(Event, "wait", lambda _: None)

    assert race in find_races(member, adapter, executor, monkeypatch, drop)


def test_batch_is_padded_with_its_own_rows(member):
    _, executor = select(member)
    for rows in (slice(10, 14), slice(0, 3)):
        executor.begin(rows, request_ids(rows, rows.start))()()
    (buffer,) = executor._program.inputs
    padded = at(buffer.at(0), 4 * buffer.row_bytes).reshape(4, *member.x.shape[1:])
    np.testing.assert_array_equal(padded, member.x[[0, 1, 2, 0]])


def test_old_onnx_runtime_gets_no_graphs(member, monkeypatch):
    monkeypatch.setattr(onnx_graphs.onnxruntime, "__version__", "1.29.0")
    assert [engine.name for engine in stream_candidates(member.member, member.model)] == ["onnx.stream.eager"]
