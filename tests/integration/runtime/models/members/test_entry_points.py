"""The subcommands of `python -m ensemble_runtime`, as ensemblectl and the operator call them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from unittest.mock import Mock

import numpy as np
import onnx
import psutil
import pytest
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.commands.profiling import interference
from ensemble_runtime.commands.profiling.processes import ProfiledMember, ProfilingProcess
from ensemble_runtime.config import Device, Member, ModelSource
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.errors import DigestMismatchError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.devices.discovery import discover
from ensemble_runtime.util.termination_message import unpack

MIB = 2**20
COMMAND = [sys.executable, "-m", "ensemble_runtime", "--log-level", "WARNING"]


def run(*arguments, document=None):
    return subprocess.run(
        [*COMMAND, *arguments],
        input=None if document is None else json.dumps(document),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def lines(finished):
    assert finished.returncode == 0, finished.stderr
    return [json.loads(line) for line in finished.stdout.splitlines()]


@pytest.fixture
def request_for(core, onnx_mlp, tmp_path):
    """Write a profile request for models given by member name."""

    def make(batch_sizes=(1, 4), device=core, classes=3, features=4, **models):
        members = [
            {"name": name, "model": {"uri": path.as_uri(), "format": "ONNX"}}
            for name, path in (models or {"m": onnx_mlp()}).items()
        ]
        return {
            "members": members,
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [features]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [classes]}],
            "devices": [device.model_dump(mode="json", by_alias=True)],
            "batchSizes": list(batch_sizes),
        }

    return make


WIDE = 2**22
"""Elements per row of the wide model: 16 MiB."""


@pytest.fixture
def wide(tmp_path):
    """A model with one weight per element of a very wide row, so that its memory use is measurable."""
    weights = np.ones((1, WIDE), np.float32)
    graph = helper.make_graph(
        [helper.make_node("Add", ["x", "w"], ["y"])],
        "wide",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["n", WIDE])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, ["n", WIDE])],
        [numpy_helper.from_array(weights, "w")],
    )
    path = tmp_path / "wide.onnx"
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)
    return path


def test_devices_prints_discovered_devices():
    (found,) = lines(run("devices", "--cores-per-device", "1"))
    assert [Device(**device).cores for device in found] == [device.cores for device in discover(1)]


def test_fetch_prints_path_digest_and_size(request_for, onnx_mlp, tmp_path):
    path = onnx_mlp()
    request = request_for(m=path)
    (record,) = lines(run("fetch", "/dev/stdin", document={"members": request["members"]}))
    assert record.keys() == {"member", "path", "sha256", "size", "files"}
    assert (record["member"], record["path"], record["size"]) == ("m", str(path), path.stat().st_size)
    assert lines(run("fetch", "/dev/stdin", document=request)) == [record]


def test_profile_prints_progress_and_results(request_for, onnx_mlp):
    records = lines(run("profile", "/dev/stdin", document=request_for((4, 1), a=onnx_mlp(), b=onnx_mlp())))
    progress = [record for record in records if "done" in record]
    results = [record for record in records if "digest" in record]
    assert [(p["member"], p["batchSize"], p["done"]) for p in progress] == [
        *(("a", 1, 0), ("a", 4, 1), ("a", 0, 2)),
        *(("b", 1, 2), ("b", 4, 3), ("b", 0, 4)),
    ]
    assert all(p["deviceType"] == "cpu-1" and p["total"] == 4 for p in progress)
    # Each member has a preliminary result first, then the result of several samples.
    assert [result["batchSize"] for result in results] == [1, 4, 1, 4] * 2
    assert all(result["precision"] == "FP32" and len(result["digest"]) == 64 for result in results)
    assert all(0 < result["seconds"] < 1 for result in results)
    assert all(0 < result["memoryBytes"] < 64 * MIB < result["baselineBytes"] + 64 * MIB for result in results)


def test_profile_writes_records_to_termination_message(request_for, onnx_mlp, tmp_path):
    slot = Device(name="cpu3", kind="CPU", type="cpu-1", memory_bytes=1)
    message = tmp_path / "termination-log"
    command = ("profile", "--termination-message", str(message), "/dev/stdin")
    records = lines(run(*command, document=request_for((1, 4), device=slot, m=onnx_mlp())))
    assert unpack(message.read_text()) == [record for record in records if "digest" in record][2:]


@pytest.mark.extended
def test_partition_writes_profile_to_termination_message(onnx_mlp, tmp_path):
    """Under a CPU quota the slots get no exclusive cores, and profiling still works."""
    slots = [Device(name=f"cpu{i}", kind="CPU", type="cpu-1", memory_bytes=1) for i in (0, 1)]
    document = {
        "member": {"name": "m", "model": {"uri": onnx_mlp().as_uri(), "format": "ONNX"}},
        "devices": [slot.model_dump(mode="json", by_alias=True, exclude_defaults=True) for slot in slots],
        "batchSizes": [1, 4],
        "chart": False,
    }
    message = tmp_path / "termination-log"
    records = lines(run("partition", "--termination-message", str(message), "/dev/stdin", document=document))
    kept = unpack(message.read_text())
    assert [record["batchSize"] for record in kept] == [1, 4]
    for whole, record in zip(records, kept, strict=True):
        assert record.items() <= whole.items() and record["deviceType"] == "cpu-1:cpu-1"
        assert record["memoryBytes"] + record["secondBytes"] > 0 < record["seconds"] < 1


def test_failure_is_written_to_termination_message(request_for, tmp_path):
    message = tmp_path / "termination-log"
    command = ("profile", "--termination-message", str(message), "/dev/stdin")
    finished = run(*command, document=request_for(m=tmp_path / "absent.onnx"))
    assert finished.returncode == 66
    assert finished.stderr.splitlines()[-1] == f"ensemble-runtime: {message.read_text()}"


@pytest.mark.extended
def test_profiled_bytes_cover_weights_and_working_memory(request_for, wide):
    request = request_for((1, 8), classes=WIDE, features=WIDE, m=wide)
    records = [record for record in lines(run("profile", "/dev/stdin", document=request)) if "digest" in record]
    _, _, one, many, with_layers = records
    assert with_layers["layers"] and with_layers["batchSize"] == 1
    row = 4 * WIDE
    assert one["memoryBytes"] >= 3 * row, "weights, input and output"
    assert many["memoryBytes"] >= 17 * row, "weights, inputs and outputs"
    assert many["memoryBytes"] <= 64 * row
    assert many["seconds"] > one["seconds"]


def test_file_overwritten_during_profiling_is_rejected(core, spec, onnx_mlp, tmp_path):
    path = tmp_path / "m.onnx"
    path.write_bytes(onnx_mlp().read_bytes())
    member = Member(name="m", model=ModelSource(uri=path.as_uri(), format="ONNX"))
    subject = ProfiledMember(member, fetch(member.model, tmp_path / "cache"), (spec("x", 4),), (spec("y", 3),), 1)
    path.write_bytes(onnx_mlp(classes=5).read_bytes())
    measured = ProfilingProcess(subject, core)
    with pytest.raises(DigestMismatchError, match="was overwritten"):
        measured.loaded()
    measured.end()


@pytest.fixture
def exploding(tmp_path):
    """A model that needs 2**rows bytes: almost nothing for 4 rows, 32 PiB for 55."""
    nodes = [
        helper.make_node("Shape", ["x"], ["rows"], start=0, end=1),
        helper.make_node("Pow", ["two", "rows"], ["bytes"]),
        helper.make_node("ConstantOfShape", ["bytes"], ["filled"], value=numpy_helper.from_array(np.zeros(1, np.int8))),
        helper.make_node("ReduceMax", ["filled"], ["nothing"], keepdims=0),
        helper.make_node("Cast", ["nothing"], ["zero"], to=TensorProto.FLOAT),
        helper.make_node("Add", ["x", "zero"], ["y"]),
    ]
    graph = helper.make_graph(
        nodes,
        "exploding",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["n", 3])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, ["n", 3])],
        [numpy_helper.from_array(np.array(2, np.int64), "two")],
    )
    path = tmp_path / "exploding.onnx"
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)
    return path


def test_out_of_memory_batch_sizes_are_skipped(request_for, exploding, onnx_mlp):
    request = request_for((1, 4, 55, 56), features=3, m=exploding, n=onnx_mlp(features=3))
    finished = run("profile", "/dev/stdin", document=request)
    results = [record for record in lines(finished) if "digest" in record]
    assert [result["batchSize"] for result in results] == [1, 4, 1, 4, *(1, 4, 55, 56) * 2]
    assert "member 'm': fails on synthetic inputs (x [55, 3], batch first)" in finished.stderr
    assert "larger batches are not measured" in finished.stderr


def test_out_of_memory_at_smallest_batch_sets_exit_code(request_for, exploding):
    finished = run("profile", "/dev/stdin", document=request_for((55,), features=3, m=exploding))
    assert finished.returncode == OutOfMemoryError.exit_code, finished.stderr


@pytest.fixture
def profiling(request_for, wide, tmp_path):
    """Start a profile command, wait for its first result, and provide it with its child processes."""
    (tmp_path / "request.json").write_text(json.dumps(request_for((1, 16, 32), classes=WIDE, features=WIDE, m=wide)))
    command = [*COMMAND, "profile", str(tmp_path / "request.json")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        while "digest" not in process.stdout.readline():
            assert process.poll() is None
        measuring = psutil.Process(process.pid).children()
        assert measuring
        yield process, measuring
        process.kill()


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="one core has none beside it")
def test_peer_devices_are_busy_and_exit_with_command(request_for, onnx_mlp, core):
    one, other = sorted(os.sched_getaffinity(0))[:2]
    beside = core.model_copy(update={"name": "cpu1", "cores": (other,)})
    peers = [device.model_dump(mode="json", by_alias=True) for device in (core, beside)]
    request = request_for((1, 2, 4, 8), m=onnx_mlp()) | {"peers": peers}
    command = [*COMMAND, "profile", "/dev/stdin"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        process.stdin.write(json.dumps(request))
        process.stdin.close()
        while "digest" not in process.stdout.readline():
            assert process.poll() is None
        measuring = {tuple(child.cpu_affinity()): child for child in psutil.Process(process.pid).children()}
        assert measuring.keys() == {(one,), (other,)}
        before = measuring[other,].cpu_times().user
        while "digest" not in process.stdout.readline():
            assert process.poll() is None
        assert measuring[other,].cpu_times().user > before
        process.kill()
        process.wait()
        _, alive = psutil.wait_procs(measuring.values(), timeout=30)
        assert not alive


def test_failing_peer_is_ignored(request_for, onnx_mlp, core):
    absent = core.model_copy(update={"name": "cpu1", "cores": (100_000,)})
    request = request_for((1,), m=onnx_mlp()) | {"peers": [absent.model_dump(mode="json", by_alias=True)]}
    finished = run("profile", "/dev/stdin", document=request)
    assert any("digest" in record for record in lines(finished))
    assert "without background load on cpu1" in finished.stderr


def test_batch_size_that_kills_process_is_skipped(profiling):
    process, measuring = profiling
    for child in measuring:
        child.kill()
    rest, errors = process.communicate(timeout=60)
    assert process.returncode == 0
    assert "most likely for lack of memory; larger batches are not measured" in errors
    assert not any("digest" in line and '"batchSize": 32' in line for line in rest.splitlines())


def test_profiling_process_exits_with_command(profiling):
    process, measuring = profiling
    process.kill()
    process.wait()
    _, alive = psutil.wait_procs(measuring, timeout=30)
    assert not alive


@pytest.mark.parametrize(
    ("change", "code", "message"),
    [
        ({"batchSizes": [0]}, 65, "batchSizes[0]: "),
        ({"devices": []}, 65, "devices: "),
        ({"surprise": 1}, 65, "surprise: "),
        ({"outputs": [{"name": "y", "datatype": "FP32", "shape": [7]}]}, 68, "member 'm': output 'y' has shape [1, 3]"),
    ],
)
def test_invalid_request_reports_one_line_per_error(request_for, change, code, message):
    finished = run("profile", "/dev/stdin", document=request_for() | change)
    assert finished.returncode == code
    assert finished.stderr.startswith("ensemble-runtime: ")
    assert message in finished.stderr
    assert "Traceback" not in finished.stderr


def test_missing_model_and_missing_core_have_distinct_exit_codes(request_for, core, tmp_path):
    assert run("profile", "/dev/stdin", document=request_for(m=tmp_path / "none.onnx")).returncode == 66
    absent = core.model_copy(update={"cores": (100_000,)})
    assert run("profile", "/dev/stdin", document=request_for(device=absent)).returncode == 69


def test_profile_rejects_simulated_device(request_for):
    device = Device(name="s0", kind="Simulated", type="sim", memory_bytes=1)
    finished = run("profile", "/dev/stdin", document=request_for(device=device))
    assert finished.returncode == 65
    assert "cannot profile a simulated device" in finished.stderr


@pytest.mark.parametrize(("text", "message"), [("{", "Invalid JSON"), ("{}", "members: Field required")])
def test_unparsable_document_is_rejected(tmp_path, text, message):
    (tmp_path / "config.json").write_text(text)
    finished = run("serve", str(tmp_path / "config.json"))
    assert finished.returncode == 65
    assert message in finished.stderr


def test_missing_document_is_rejected(tmp_path):
    finished = run("serve", str(tmp_path / "none.json"))
    assert finished.returncode == 65
    assert "No such file" in finished.stderr


def pairs_request(request_for, device, **models):
    plain = request_for(device=device, **models)
    names = [member["name"] for member in plain["members"]]
    del plain["devices"], plain["batchSizes"]
    sizes = dict.fromkeys(names, 4)
    return plain | {"device": device.model_dump(mode="json", by_alias=True), "batchSizes": sizes, "pairs": [names]}


def test_interference_measures_pair_concurrently(request_for, core, onnx_mlp):
    request = pairs_request(request_for, core, a=onnx_mlp(), b=onnx_mlp())
    (record,) = lines(run("interference", "/dev/stdin", document=request))
    assert (record["member"], record["otherMember"], record["deviceType"]) == ("a", "b", core.type)
    assert record["factor"] > 0


@pytest.mark.parametrize(("slowdown", "expected"), [(1, 1.0), (4, 0.25)])
def test_interference_factor_is_the_speed_relative_to_running_alone(monkeypatch, slowdown, expected):
    """Two members take turns on one core. Each times its own batches, and the other's between them."""
    first, second = 0.1, 0.3
    batches = 3
    monkeypatch.setattr(interference, "RUN_SECONDS", batches * (first + second))
    in_turn = [batches * first + (batches - 1) * second, batches * second + (batches - 1) * first]
    results = iter([[first], [second], [slowdown * seconds for seconds in in_turn]])
    monkeypatch.setattr(interference, "_receive_all", lambda _: next(results))
    assert interference._measure_round([Mock(), Mock()], [Mock(), Mock()]) == pytest.approx(expected)


def test_interference_rejects_simulated_device(request_for, onnx_mlp):
    device = Device(name="s", kind="Simulated", type="t", memory_bytes=1)
    finished = run(
        "interference", "/dev/stdin", document=pairs_request(request_for, device, a=onnx_mlp(), b=onnx_mlp())
    )
    assert finished.returncode == 65 and "simulated device" in finished.stderr


def test_interference_rejects_unloadable_member(request_for, core, onnx_mlp, tmp_path):
    broken = tmp_path / "broken.onnx"
    broken.write_bytes(b"no model")
    finished = run("interference", "/dev/stdin", document=pairs_request(request_for, core, a=onnx_mlp(), b=broken))
    assert finished.returncode == ModelInvalidError.exit_code, finished.stderr
    assert "broken" in finished.stderr or "'b'" in finished.stderr
