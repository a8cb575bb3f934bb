"""Native crashes in model libraries are avoided where possible, and reported otherwise."""

from __future__ import annotations

import faulthandler
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import helper, numpy_helper

from ensemble_runtime.commands.profiling import interference, processes
from ensemble_runtime.config import Device, Member, ModelFormat, ModelSource, Precision, TensorSpec
from ensemble_runtime.data.storage.cache import fetch_member
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.backends.onnx import session as onnx_session
from ensemble_runtime.models.backends.onnx.session import create_cpu_session, has_fp16_weights, run_in_child
from ensemble_runtime.models.partition.graph import parse_graph
from ensemble_runtime.models.partition.trial import time_multithreaded

ALL = onnxruntime.GraphOptimizationLevel.ORT_ENABLE_ALL
WEIGHTS = np.arange(12).reshape(4, 3)


def attention(kind: type[np.floating[Any]] = np.float16) -> bytes:
    """Build the start of a ViT attention block, which crashes ONNX Runtime 1.32 on load in FP16."""
    graph = helper.make_graph(
        [
            helper.make_node("Transpose", ["x"], ["t"], perm=[1, 0, 2]),
            helper.make_node("MatMul", ["t", "w"], ["u"]),
            helper.make_node("Transpose", ["u"], ["y"], perm=[1, 0, 2]),
        ],
        "attention",
        [helper.make_tensor_value_info("x", helper.np_dtype_to_tensor_dtype(np.dtype(kind)), ["n", 5, 4])],
        [helper.make_tensor_value_info("y", helper.np_dtype_to_tensor_dtype(np.dtype(kind)), ["n", 5, 3])],
        [numpy_helper.from_array(WEIGHTS.astype(kind), "w")],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9)
    return bytes(model.SerializeToString())


def crash(*_: Any, **__: Any) -> NoReturn:
    """Segfault, as a native library would."""
    faulthandler.disable()  # pytest's handler would print a traceback
    os.kill(os.getpid(), signal.SIGSEGV)
    raise AssertionError("it did not end")


def test_fp16_vision_transformer_is_served_on_cpu(loaded: Callable[..., Model], tmp_path: Path) -> None:
    path = tmp_path / "attention.onnx"
    path.write_bytes(attention())
    tensors = [TensorSpec(name=name, datatype="FP16", shape=(5, size)) for name, size in (("x", 4), ("y", 3))]
    model = loaded(path, tensors[:1], tensors[1:], ModelFormat.ONNX, Precision.FP16)
    x = np.arange(40, dtype=np.float16).reshape(2, 5, 4)
    np.testing.assert_array_equal(model.predict([x])[0], x @ WEIGHTS)


def test_only_crashing_graph_gets_reduced_optimization(monkeypatch: pytest.MonkeyPatch) -> None:
    def session(model: bytes, options: Any, **_: Any) -> Any:
        return crash() if options.graph_optimization_level == ALL and b"attention" in model else options

    monkeypatch.setattr(onnx_session.onnxruntime, "InferenceSession", session)
    other = attention().replace(b"attention", b"convolute")
    levels = [
        create_cpu_session(m, onnxruntime.SessionOptions()).graph_optimization_level for m in (attention(), other)
    ]
    assert [level == ALL for level in levels] == [False, True]


def test_graph_that_always_crashes_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(onnx_session.onnxruntime, "InferenceSession", crash)
    with pytest.raises(ModelInvalidError, match=r"killed by signal 11 \(Segmentation fault\).*export the model again"):
        create_cpu_session(attention(), onnxruntime.SessionOptions())


def test_exception_in_child_is_raised_by_real_load() -> None:
    assert run_in_child(lambda: None) == 0
    assert run_in_child(lambda: [][0]) == 1
    with pytest.raises(Exception, match=r"INVALID_PROTOBUF|INVALID_GRAPH"):
        create_cpu_session(attention()[:-40], onnxruntime.SessionOptions())


@pytest.mark.parametrize("beside", [False, True], ids=["in one file", "weights beside it"])
def test_fp16_weights_are_detected(tmp_path: Path, beside: bool) -> None:
    for kind in (np.float16, np.float32):
        path = tmp_path / f"{kind.__name__}.onnx"
        onnx.save(onnx.load_from_string(attention(kind)), path, save_as_external_data=beside, size_threshold=0)
        assert has_fp16_weights(str(path)) == has_fp16_weights(path.read_bytes()) == (kind is np.float16)


@pytest.mark.parametrize("content", [b"", b"\xff" * 99, b"PK\x03\x04"])
def test_invalid_file_has_no_fp16_weights(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "file").write_bytes(content)
    assert not has_fp16_weights(str(tmp_path / "file"))


def test_crash_during_profiling_names_member(core: Device, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "model.onnx"
    path.write_bytes(attention(np.float32))
    member = Member(name="vit", model=ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX))
    monkeypatch.setattr(processes, "load_member", crash)
    subject = processes.ProfiledMember(member, fetch_member(member, tmp_path).without_lease(), (), (), 1)
    measured = processes.ProfilingProcess(subject, core)
    try:
        with pytest.raises(ModelInvalidError, match=r"'vit' on cpu0, loading: .* signal 11 .*in native code; export"):
            measured.loaded()
    finally:
        measured.end()


@pytest.mark.parametrize("task", ["load_member", "_time_alternating"], ids=["loading", "alternating"])
def test_crash_during_interference_names_member(
    core: Device, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, task: str
) -> None:
    path = tmp_path / "model.onnx"
    path.write_bytes(attention(np.float32))
    source = ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX)
    x, y = (TensorSpec(name=name, datatype="FP32", shape=(5, size)) for name, size in (("x", 4), ("y", 3)))
    request = interference.PairsRequest(
        members=(Member(name="steady", model=source), Member(name="vit", model=source)),
        inputs=(x,), outputs=(y,), device=core, batch_sizes={"steady": 1, "vit": 1}, pairs=(("steady", "vit"),),
    )  # fmt: skip
    plain, process = getattr(interference, task), interference._member_process

    def crash_in_one_member(pipe: Any, request: Any, member: Member, *others: Any) -> None:
        monkeypatch.setattr(interference, task, crash if member.name == "vit" else plain)
        process(pipe, request, member, *others)

    monkeypatch.setattr(interference, "_member_process", crash_in_one_member)
    monkeypatch.setattr(interference, "RUN_SECONDS", 0.01)
    with pytest.raises(ModelInvalidError, match=r"'vit' on cpu0, in a pair: .* signal 11 .*in native code; export"):
        list(interference.measure_interference(request, tmp_path))


def test_multithreaded_partition_baseline_is_guarded_against_crashes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Needs two CPU sets; with one core the request is rejected before any session is created."""
    cores = sorted(os.sched_getaffinity(0))
    if len(cores) < 2:
        pytest.skip("needs two cores")
    pair = [Device(name=f"cpu{i}", kind="CPU", type="cpu-1", memory_bytes=2**30, cores=(i,)) for i in cores[:2]]
    monkeypatch.setattr(onnx_session, "run_in_child", lambda _: -signal.SIGSEGV)
    graph = parse_graph(onnx.load_from_string(attention()), {"x": (2, 5, 4)})
    with pytest.raises(ModelInvalidError, match="killed by signal 11"):
        time_multithreaded(graph, (pair[0], pair[1]))
