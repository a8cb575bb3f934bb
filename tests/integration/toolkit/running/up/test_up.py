"""`ensemblectl up` with real processes, sockets and signals, mostly on simulated devices."""

from __future__ import annotations

import json
import os
import pty
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from hashlib import sha256
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import ModuleType
from typing import Any, ClassVar

import numpy as np
import onnx
import psutil
import pytest
import yaml
from onnx import TensorProto, helper
from typer.testing import CliRunner

from ensemble_operator.planner import given_plan
from ensemble_runtime.errors import EnsembleError
from ensemblectl.cli.main import app
from ensemblectl.running.local import plan_selection
from ensemblectl.running.local.planning import prepare_planning
from support.fixed_profiles import pin_plan
from support.load_clock import use_response_clock
from support.main_job import read_json, restore_sigint
from support.progress_lines import drop_progress
from support.testbed.certificates import certificate
from support.testbed.processes import free_ports

SECONDS_TO_START = 60
SECONDS_TO_STOP = 30

RELEASED = Path(__file__).parent / "released_answers.tsv"
"""JSON keys of released versions: source, key and optional type. `[]` matches any item, `*` any key."""

Run = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    return {**os.environ, "XDG_CACHE_HOME": str(tmp_path / "cache"), "COLUMNS": "200"}


@pytest.fixture
def ensemblectl(environment: dict[str, str]) -> Run:
    def run(*arguments: object) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "ensemblectl", *map(str, arguments)]
        return subprocess.run(command, capture_output=True, text=True, env=environment, timeout=110)

    return run


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    """Return a function that runs `ensemblectl bench` for a number of responses, and returns its JSON."""
    use_response_clock(monkeypatch)

    def run(*arguments: str) -> Any:
        result = CliRunner().invoke(app, ["bench", *arguments, "-s", "0.5", "-o", "json"], catch_exceptions=False)
        assert result.exit_code == 0, result.stderr
        return json.loads(result.stdout)

    return run


def write_manifest(
    path: Path,
    *,
    simulated: bool,
    members: list[dict[str, object]],
    costs: Mapping[int, float] = {1: 0.002, 8: 0.002},
    serving: Mapping[str, object] = {},
) -> Path:
    """Write a manifest with input x and output y of shape (rows, 4); simulated members get the given costs."""
    spec = {
        "members": members,
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [4]}],
        "combination": {"predictions": "Values"},
        "serving": {"drainMs": 1000, **serving},
        "devices": {"simulated": [{"type": "A100", "memoryMib": 1000}]} if simulated else {"kinds": ["CPU"]},
    }
    envelope = {"apiVersion": "ensembles.dev/v1alpha1", "metadata": {"name": "demo"}}
    documents = [envelope | {"kind": "InferenceEnsemble", "spec": spec}]
    for member in members if simulated else []:
        points = [{"batchSize": size, "seconds": cost, "memoryMib": 100} for size, cost in costs.items()]
        model = member["model"]
        assert isinstance(model, dict)
        profile = {"model": {"sha256": model["sha256"]}, "deviceType": "A100", "points": points}
        documents.append(envelope | {"kind": "ModelProfile", "spec": profile})
    path.write_text(yaml.safe_dump_all(documents))
    return path


@pytest.fixture
def manifest(tmp_path: Path) -> Path:
    members: list[dict[str, object]] = [
        {"name": name, "model": {"uri": "https://nowhere/m", "format": "ONNX", "sha256": digit * 64}}
        for name, digit in (("a", "a"), ("b", "b"))
    ]
    return write_manifest(tmp_path / "demo.yaml", simulated=True, members=members)


def keys(document: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield every key path of a document with the type of its value."""
    if isinstance(document, list):
        for item in document:
            yield from keys(item, f"{path}[]")
    elif isinstance(document, dict):
        for name, value in document.items():
            inner = f"{path}.{name}" if path else name
            yield inner, type(value).__name__
            yield from keys(value, inner)


class Served:
    """A running `ensemblectl up` and its child processes."""

    def __init__(self, process: subprocess.Popen[str], port: int, stderr: str) -> None:
        self.process = process
        self.port = port
        self.stderr = stderr
        """The output on stderr up to the ready message."""
        self.url = f"http://127.0.0.1:{port}"
        self.children = psutil.Process(process.pid).children(recursive=True)

    def send_signal_and_wait(self, number: int) -> int:
        self.process.send_signal(number)
        return self.process.wait(SECONDS_TO_STOP)

    def survivors(self) -> list[psutil.Process]:
        return psutil.wait_procs(self.children, timeout=SECONDS_TO_STOP)[1]


Up = Callable[..., AbstractContextManager[Served]]


@pytest.fixture
def up(environment: dict[str, str]) -> Up:
    @contextmanager
    def start(manifest: Path, *arguments: str) -> Iterator[Served]:
        port = free_ports(1)[0]
        command = [sys.executable, "-m", "ensemblectl", "up", str(manifest), "--port", str(port)]
        process = subprocess.Popen(
            [*command, *arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=environment,
            preexec_fn=restore_sigint,
        )
        try:
            assert process.stderr is not None
            deadline, lines = time.monotonic() + SECONDS_TO_START, []
            while (line := process.stderr.readline()) and time.monotonic() < deadline:
                lines.append(line)
                if "curl" in line:
                    break
            else:
                pytest.fail(f"not ready: {''.join(lines)}")
            yield Served(process, port, "".join(lines))
        finally:
            process.kill()
            process.communicate()

    return start


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 0)])
@pytest.mark.usefixtures("new_interpreters")
def test_signal_stops_server_and_all_child_processes(up: Up, manifest: Path, number: int, code: int) -> None:
    with up(manifest) as served:
        assert len(served.children) >= 4  # supervisor, gateway, combiner, prediction
        assert served.send_signal_and_wait(number) == code
        assert served.survivors() == []
        with socket.socket() as probe:
            assert probe.connect_ex(("127.0.0.1", served.port)) != 0


@pytest.mark.extended
@pytest.mark.usefixtures("new_interpreters")
def test_runtime_stops_when_cli_is_killed(up: Up, manifest: Path) -> None:
    with up(manifest) as served:
        assert served.send_signal_and_wait(signal.SIGKILL) == -signal.SIGKILL
        assert served.survivors() == []


def test_predict_and_bench_work_against_up(
    up: Up, ensemblectl: Run, bench: Callable[..., Any], manifest: Path, tmp_path: Path
) -> None:
    x = np.arange(40, dtype=np.float32).reshape(10, 4)
    np.save(tmp_path / "x.npy", x)
    with up(manifest, "-o", "json") as served:
        first = ensemblectl("predict", served.url, "--data", tmp_path / "x.npy", "-o", "json")
        again = ensemblectl("predict", manifest, "--port", served.port, "--data", tmp_path / "x.npy", "-o", "json")
        assert first.stdout == again.stdout
        outputs = json.loads(first.stdout)["outputs"]
        assert np.shape(outputs["y"]) == (10, 4)
        every = ensemblectl("predict", served.url, "--data", tmp_path / "x.npy", "--members", "-o", "json")
        outputs = json.loads(every.stdout)["outputs"]
        assert set(outputs) == {"y", "y@a", "y@b"}
        np.testing.assert_allclose(outputs["y"], np.mean([outputs["y@a"], outputs["y@b"]], axis=0), rtol=1e-6)
        saved = ensemblectl("predict", served.url, "--data", tmp_path / "x.npy", "--save", tmp_path / "y.npz")
        assert saved.stdout == ""
        np.testing.assert_allclose(np.load(tmp_path / "y.npz")["y"], outputs["y"])

        report = bench(served.url, "-c", "2", "-r", "4")
        assert report["requests"] > 0
        assert report["rowsPerSecond"] == pytest.approx(report["requestsPerSecond"] * 4)
        assert served.send_signal_and_wait(signal.SIGTERM) == 0
        assert served.process.stdout is not None
        ready = json.loads(served.process.stdout.read())
        assert ready["url"] == served.url
        assert ready["plan"]["members"] == ["a", "b"]


@pytest.mark.extended
def test_tls_server_with_api_keys_accepts_only_a_valid_key(
    up: Up, ensemblectl: Run, environment: dict[str, str], manifest: Path, tmp_path: Path
) -> None:
    certificate_file, _ = certificate(tmp_path / "tls", "server", "IP:127.0.0.1")
    (tmp_path / "keys.txt").write_text("alice=correct-horse-battery\n")
    serving = {"tls": {"certificateFile": "tls/tls.crt", "keyFile": "tls/tls.key"}, "apiKeys": {"file": "keys.txt"}}
    documents = list(yaml.safe_load_all(manifest.read_text()))
    documents[0]["spec"]["serving"] |= serving
    manifest.write_text(yaml.safe_dump_all(documents))
    np.save(tmp_path / "x.npy", np.zeros((2, 4), np.float32))
    environment["SSL_CERT_FILE"] = str(certificate_file)
    with up(manifest) as served:
        url = served.url.replace("http:", "https:")
        assert f"ready at {url}" in served.stderr and "ENSEMBLES_KEY" in served.stderr
        rejected = ensemblectl("predict", url, "--data", tmp_path / "x.npy")
        assert rejected.returncode == 76 and "set ENSEMBLES_KEY" in rejected.stderr
        environment["ENSEMBLES_KEY"] = "correct-horse-battery"
        for address in ((url,), (manifest, "--port", served.port)):
            response = ensemblectl("predict", *address, "--data", tmp_path / "x.npy", "-o", "json")
            assert response.returncode == 0, response.stderr
        curl = next(line.strip() for line in served.stderr.splitlines() if line.strip().startswith("curl"))
        stderr = subprocess.run(curl, shell=True, env=environment, capture_output=True, text=True, check=True)
        assert json.loads(stderr.stdout)["outputs"], stderr


@pytest.mark.parametrize(
    ("serving", "message"),
    [
        ({"tls": {"secretName": "x"}}, "serving.tls: expected certificateFile and keyFile"),
        pytest.param({"tls": {"certificateFile": "a", "keyFile": "b"}}, "No such file", marks=pytest.mark.slow),
        pytest.param({"apiKeys": {"secretName": "x"}}, "serving.apiKeys: expected `file`", marks=pytest.mark.slow),
        ({"apiKeys": {"file": "nowhere"}}, "serving.apiKeys: cannot read keys"),
        ({"metricsPort": 9, "grpcPort": 9}, "serving.metricsPort: got 9, expected another port than that of grpcPort"),
    ],
)
def test_invalid_security_settings_fail_at_startup(
    ensemblectl: Run, manifest: Path, serving: dict[str, Any], message: str
) -> None:
    documents = list(yaml.safe_load_all(manifest.read_text()))
    documents[0]["spec"]["serving"] |= serving
    manifest.write_text(yaml.safe_dump_all(documents))
    done = ensemblectl("up", manifest, "--port", free_ports(1)[0])
    assert done.returncode == 65 and message in done.stderr, done.stderr


def fetch_url(url: str, body: bytes | None = None) -> bytes:
    with urllib.request.urlopen(urllib.request.Request(url, body), timeout=30) as response:
        content: bytes = response.read()
    return content


def missing(found: Mapping[str, Mapping[str, str]]) -> list[str]:
    """Return the released keys that are absent or have changed type.

    Args:
        found: Types by source and key.
    """
    message = []
    for source, key, kind in (line.split("\t") for line in RELEASED.read_text().splitlines()):
        pattern = re.escape(key).replace(r"\*", "[^.]+")
        types = {have for name, have in found.get(source, {}).items() if re.fullmatch(pattern, name)}
        if source in found and (not types or (kind and not types & {kind, "int" if kind == "float" else kind})):
            message.append(f"{source}: {key} {kind}, found {types or 'nothing'}")
    return message


def test_json_outputs_keep_released_keys(
    up: Up, ensemblectl: Run, bench: Callable[..., Any], manifest: Path, tmp_path: Path
) -> None:
    sources = {line.partition("\t")[0] for line in RELEASED.read_text().splitlines()}
    rows = tmp_path / "x.npy"
    np.save(rows, np.zeros((2, 4), np.float32))
    tensor = {"name": "x", "datatype": "FP32", "shape": [1, 4], "data": [0, 0, 0, 0]}
    posted = {"infer": json.dumps({"inputs": [tensor]}).encode(), "index": b"{}"}
    found: dict[str, dict[str, str]] = {}
    with up(manifest, "-o", "json") as served:
        predicted = ensemblectl("predict", served.url, "--data", rows, "-o", "json")
        found["ensemblectl predict"] = dict(keys(json.loads(predicted.stdout)))
        found["ensemblectl bench"] = dict(keys(bench(served.url)))
        found["ensemblectl plan"] = dict(keys(json.loads(ensemblectl("plan", manifest, "-o", "json").stdout)))
        for source in {source for source in sources if source.startswith("/v2")}:
            url = served.url + source.replace("surface", "demo")
            found[source] = dict(keys(json.loads(fetch_url(url, posted.get(source.rpartition("/")[2])))))
        metrics = fetch_url(f"{served.url}/metrics").decode()
        found["/metrics"] = dict(re.findall(r"^# TYPE (\w+) (\w+)$", metrics, re.MULTILINE))
        served.process.terminate()
        found["ensemblectl up"] = dict(keys(json.loads(served.process.communicate()[0])))
    assert found.keys() | {"ensemblectl partition"} == sources
    assert not missing(found)


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="a partition needs two cores")
@pytest.mark.extended
def test_partition_output_keeps_released_keys(ensemblectl: Run, recurrent_models: ModuleType, tmp_path: Path) -> None:
    onnx.save(recurrent_models.stacked("LSTM", 64, 2, 16), tmp_path / "stack.onnx")
    options = ("--objective", "memory", "--latency-ms", 10_000, "-o", "json")  # offloads everything
    response = ensemblectl("partition", tmp_path / "stack.onnx", *options)
    assert response.returncode == 0, response.stderr
    assert not missing({"ensemblectl partition": dict(keys(json.loads(response.stdout)))})


def test_port_in_use_fails_before_startup(ensemblectl: Run, manifest: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        done = ensemblectl("up", manifest, "--port", taken.getsockname()[1])
    assert done.returncode == 72
    assert done.stdout == ""
    assert "choose another --port" in done.stderr


@pytest.mark.extended
def test_measured_plan_is_cached_and_served(ensemblectl: Run, up: Up, tmp_path: Path) -> None:
    members: list[dict[str, object]] = [
        {"name": "a", "model": {"uri": "https://nowhere/m", "format": "ONNX", "sha256": "a" * 64}, "batchSizes": [8]}
    ]
    manifest = write_manifest(tmp_path / "one.yaml", simulated=True, members=members, costs={8: 0.05})
    done = ensemblectl("plan", manifest, "--measure", "-o", "json")
    assert done.returncode == 0, done.stderr
    plan = json.loads(done.stdout)
    assert plan["rate"] == pytest.approx(160)
    assert 0 < plan["measuredRate"] <= 176
    assert [t["digest"] for t in plan["tried"]] == [plan["digest"]]

    again = ensemblectl("plan", manifest, "-o", "json")
    assert json.loads(again.stdout)["measuredRate"] == plan["measuredRate"]
    with up(manifest, "-o", "json", "--verbose") as served:
        assert "plan --measure" in served.stderr
        assert served.send_signal_and_wait(signal.SIGTERM) == 0
        assert served.process.stdout is not None
        ready = json.loads(served.process.stdout.read())
    assert (ready["plan"]["digest"], ready["measuredRate"]) == (plan["digest"], plan["measuredRate"])


@pytest.fixture
def short_trials(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the plan trials."""
    monkeypatch.setattr(plan_selection, "_TRIAL_SECONDS", 0.5)
    use_response_clock(monkeypatch)


def trials(manifest: Path, *sizes: int) -> list[plan_selection.PlanTrial]:
    """Run trials of one member on one device at these batch sizes."""
    prepared = prepare_planning(manifest, [])
    plans = [given_plan(prepared.problem, {("local", "sim0", "a"): size}) for size in sizes]
    return plan_selection.run_trials(prepared, plans)


@pytest.mark.extended
def test_failed_trial_does_not_stop_other_trials(
    short_trials: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """A batch of 8 exceeds the member timeout, which only shows when the plan is served."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    members: list[dict[str, object]] = [
        {"name": "a", "model": {"uri": "https://nowhere/m", "format": "ONNX", "sha256": "a" * 64}}
    ]
    limit = {"memberTimeoutMs": 2000}
    costs = {1: 0.01, 8: 4.0}
    manifest = write_manifest(tmp_path / "one.yaml", simulated=True, members=members, costs=costs, serving=limit)
    failed, tried = trials(manifest, 8, 1)
    assert failed.rate == 0 and failed.failure
    assert f"plan {failed.plan.digest}: {failed.failure}" in capfd.readouterr().err
    assert tried.rate > 0 and tried.failure is None
    with pytest.raises(EnsembleError):
        trials(manifest, 8)


def write_model(path: Path) -> str:
    """Write an ONNX model that doubles its input, and return its digest."""
    x, y = (helper.make_tensor_value_info(name, TensorProto.FLOAT, ["n", 4]) for name in "xy")
    graph = helper.make_graph([helper.make_node("Add", ["x", "x"], ["y"])], "double", [x], [y])
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9)
    onnx.save(model, path)
    return sha256(path.read_bytes()).hexdigest()


def test_real_model_is_profiled_once_and_served(ensemblectl: Run, up: Up, tmp_path: Path) -> None:
    digest = write_model(tmp_path / "double.onnx")
    member: dict[str, object] = {"name": "double", "model": {"uri": "file://./double.onnx", "format": "ONNX"}}
    member["batchSizes"] = [1, 4]
    manifest = write_manifest(tmp_path / "real.yaml", simulated=False, members=[member])
    profiled = ensemblectl("profile", manifest, "-o", "json")
    assert profiled.returncode == 0, profiled.stderr
    (profile,) = json.loads(profiled.stdout)
    assert profile["spec"]["model"]["sha256"] == digest
    assert profile["spec"]["deviceType"] == "cpu-1"
    assert [point["batchSize"] for point in profile["spec"]["points"]] == [1, 4]
    assert all(point["seconds"] > 0 for point in profile["spec"]["points"])
    assert ensemblectl("profile", manifest, "-o", "json").stdout == profiled.stdout

    (tmp_path / "x.json").write_text("[[1, 2, 3, 4]]")
    with up(manifest) as served:
        response = ensemblectl("predict", served.url, "--data", tmp_path / "x.json", "-o", "json")
        assert json.loads(response.stdout)["outputs"]["y"] == [[2, 4, 6, 8]]


def write_real_manifest(folder: Path) -> Path:
    write_model(folder / "double.onnx")
    model = {"uri": "file://./double.onnx", "format": "ONNX"}
    members: list[dict[str, object]] = [{"name": "double", "model": model, "batchSizes": [1]}]
    return write_manifest(folder / "real.yaml", simulated=False, members=members)


@pytest.mark.extended
def test_plan_is_provisional_until_full_profiles_exist(up: Up, tmp_path: Path) -> None:
    manifest, found = write_real_manifest(tmp_path), []
    request = json.dumps({"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 4], "data": [1, 2, 3, 4]}]})
    for options in ((), (), ("--wait-for-profiles",), ()):
        with up(manifest, "-o", "json", "--verbose", *options) as served:
            response = json.loads(fetch_url(f"{served.url}/v2/models/demo/infer", request.encode()))
            assert response["outputs"][0]["data"] == [2, 4, 6, 8]
            served.process.terminate()
            found.append((json.loads(served.process.communicate()[0])["provisional"], "profiled" in served.stderr))
    assert found == [(True, True), (True, False), (False, True), (False, False)]


@pytest.mark.extended
def test_members_are_profiled_once_for_each_data_file(ensemblectl: Run, tmp_path: Path) -> None:
    manifest, data = write_real_manifest(tmp_path), tmp_path / "x.npy"
    np.save(data, np.ones((3, 4), np.float32))
    profiled = ensemblectl("profile", manifest, "--data", data)
    assert profiled.returncode == 0 and "profiled" in profiled.stderr and "synthetic" not in profiled.stderr
    assert drop_progress(ensemblectl("plan", manifest, "--data", data).stderr) == ""
    np.save(data, np.ones((3, 5), np.float32))
    rejected = ensemblectl("up", manifest, "--data", data, "--port", free_ports(1)[0])
    assert rejected.returncode == 65 and "data" in rejected.stderr and "Traceback" not in rejected.stderr


class Store(SimpleHTTPRequestHandler):
    """An HTTP file server that records the requested paths."""

    requested: ClassVar[list[str]] = []

    def do_GET(self) -> None:
        self.requested.append(self.path)
        super().do_GET()

    def log_message(self, *_: object) -> None: ...


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setattr(Store, "requested", [])
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Store, directory=tmp_path)) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def on_a_terminal(environment: dict[str, str], *arguments: str) -> tuple[int, str]:
    """Run `ensemblectl` with a pseudo-terminal as stderr, and return the exit code and terminal output."""
    terminal, stderr = pty.openpty()
    command = [sys.executable, "-m", "ensemblectl", *arguments]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=stderr, env=environment)
    os.close(stderr)
    shown = b""
    with suppress(OSError):  # Linux's error once the other end of the terminal is closed
        while part := os.read(terminal, 1 << 16):
            shown += part
    os.close(terminal)
    return process.wait(110), shown.decode()


@pytest.mark.parametrize("pinned", [True, False], ids=["pinned", "unpinned"])
@pytest.mark.extended
def test_download_shows_progress_and_happens_once(
    environment: dict[str, str], store: str, tmp_path: Path, pinned: bool
) -> None:
    digest = write_model(tmp_path / "double.onnx")
    model = {"uri": f"{store}/double.onnx", "format": "ONNX"} | ({"sha256": digest} if pinned else {})
    members: list[dict[str, object]] = [{"name": "double", "model": model, "batchSizes": [1]}]
    manifest = write_manifest(tmp_path / "far.yaml", simulated=False, members=members)
    code, shown = on_a_terminal(environment, "plan", str(manifest), "-o", "json")
    assert code == 0, shown
    assert "fetching" in shown and "double" in shown
    assert Store.requested == ["/double.onnx"]


@pytest.mark.extended
def test_interference_of_colocated_members_is_measured_once(ensemblectl: Run, tmp_path: Path) -> None:
    write_model(tmp_path / "double.onnx")
    model = {"uri": "file://./double.onnx", "format": "ONNX"}
    members: list[dict[str, object]] = [
        {"name": f"m{i}", "model": model, "batchSizes": [1], "weight": 1 + i, "fuse": False}
        for i in range(len(os.sched_getaffinity(0)) + 1)
    ]
    manifest = write_manifest(tmp_path / "real.yaml", simulated=False, members=members)
    profiled = ensemblectl("profile", manifest, "--pairs", "-o", "json")
    assert profiled.returncode == 0, profiled.stderr
    factors = [other["factor"] for profile in json.loads(profiled.stdout) for other in profile["spec"]["interference"]]
    assert factors and all(0.05 <= factor <= 20 for factor in factors)
    assert ensemblectl("profile", manifest, "-o", "json").stdout == profiled.stdout


def test_missing_model_exits_with_runtime_error(ensemblectl: Run, tmp_path: Path) -> None:
    member: dict[str, object] = {"name": "m", "model": {"uri": "file://./none.onnx", "format": "ONNX"}}
    manifest = write_manifest(tmp_path / "real.yaml", simulated=False, members=[member])
    done = ensemblectl("plan", manifest)
    assert done.returncode == 66
    assert str(tmp_path / "none.onnx") in done.stderr
    assert "Traceback" not in done.stderr


def test_digest_mismatch_exits_before_loading(ensemblectl: Run, tmp_path: Path) -> None:
    digest = write_model(tmp_path / "double.onnx")
    pinned = {"uri": "file://./double.onnx", "format": "ONNX", "sha256": "0" * 64}
    manifest = write_manifest(tmp_path / "real.yaml", simulated=False, members=[{"name": "m", "model": pinned}])
    done = ensemblectl("up", manifest, "--port", free_ports(1)[0])
    assert done.returncode == 67
    assert digest in done.stderr
    assert "0" * 64 in done.stderr


def test_table_is_predicted_by_column_name_from_init_to_csv(up: Up, ensemblectl: Run, tmp_path: Path) -> None:
    import pandas as pd
    from skl2onnx import to_onnx
    from sklearn.linear_model import LogisticRegression

    table = pd.DataFrame(np.random.default_rng(0).normal(size=(30, 3)).astype("f4"), columns=["rooms", "area", "age"])
    x = table.to_numpy(copy=True)
    table["band"] = np.array(["high", "low", "=mid"])[x.argmax(axis=1)]
    model = LogisticRegression().fit(x, table["band"])
    (tmp_path / "m.onnx").write_bytes(to_onnx(model, x[:1]).SerializeToString())
    table.to_csv(tmp_path / "train.csv", index=False)
    table.loc[1, "area"] = np.nan
    table[["band", "age", "area", "rooms"]].to_csv(tmp_path / "rows.csv", index=False)
    done = ensemblectl("init", tmp_path / "m.onnx", "--data", tmp_path / "train.csv", "--labels", "band", "--strict")
    document = yaml.safe_load(done.stdout)
    document["spec"]["members"][0] |= {"batchSizes": [32]}
    document["spec"]["members"][0]["model"]["uri"] = (tmp_path / "m.onnx").as_uri()
    (tmp_path / "ensemble.yaml").write_text(yaml.safe_dump(document))
    with up(tmp_path / "ensemble.yaml") as served:
        saved = ensemblectl("predict", served.url, "--data", tmp_path / "rows.csv", "--save", tmp_path / "out.csv")
        printed = ensemblectl("predict", served.url, "--data", tmp_path / "rows.csv", "--members", "--disagreement")
        served.send_signal_and_wait(signal.SIGTERM)
    assert "NaN for 1 of 30 rows" in saved.stderr and "ignored columns: band" in saved.stderr
    expected = [label.replace("=", "'=") for label in model.predict(x)]
    assert pd.read_csv(tmp_path / "out.csv")["output_label"].fillna("").tolist() == [expected[0], "", *expected[2:]]
    assert f"{model.predict(x)[0]} {model.predict_proba(x)[0].max():.3g}" in printed.stdout, printed.stderr


def test_examples_of_a_table_work_and_show_none_of_its_rows(
    up: Up, environment: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The encoder rejects unknown categories, and the manifest's `examples` hold dates from the sample."""
    import joblib
    import pandas as pd
    from sklearn import compose, linear_model, pipeline, preprocessing

    from support.date_features import split_dates
    from support.tables import init_table

    monkeypatch.chdir(tmp_path)
    environment["PYTHONPATH"] = str(Path(__file__).parents[4])  # the pickle imports `support`
    city, spend = 'owner\'s "city"', "$(spend) `in` \\ €!"
    joined = pd.date_range("1987-03-04 05:06:07", periods=40, freq="9D")
    table = pd.DataFrame({city: ["L'Aquila", "Oslo"] * 20, spend: np.arange(40) + 7001.25, "joined": joined})
    encoders = compose.make_column_transformer(
        (preprocessing.OneHotEncoder(), [city]),
        (preprocessing.FunctionTransformer(split_dates), ["joined"]),
        remainder=preprocessing.StandardScaler(),
    )
    model = pipeline.make_pipeline(encoders, linear_model.LogisticRegression()).fit(table, ["stay", "churn"] * 20)
    joblib.dump(model, tmp_path / "model.joblib")
    table.to_csv(tmp_path / "rows.csv", index=False)
    spec = init_table("model.joblib", "--allow-pickle", "--data", "rows.csv").spec
    fields = spec.model_dump(mode="json", by_alias=True, exclude_unset=True)
    envelope = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "churn"}}
    manifest = yaml.safe_dump(envelope | {"spec": fields})
    assert "1987-" in manifest
    assert [tensor.public_examples for tensor in spec.inputs] == [True, None]  # the numbers are rounded quartiles
    (tmp_path / "ensemble.yaml").write_text(manifest)

    with up(pin_plan(tmp_path / "ensemble.yaml")) as served:
        command = served.stderr.splitlines()[-1]
        printed = subprocess.run(command, shell=True, capture_output=True, text=True, check=True).stdout
        document = read_json(f"{served.url}/openapi.json")
        path = "/v2/models/churn/infer"
        example = document["paths"][path]["post"]["requestBody"]["content"]["application/json"]["example"]
        probabilities, label = read_json(served.url + path, example)["outputs"]
        served.send_signal_and_wait(signal.SIGTERM)

    (record,) = json.loads(shlex.split(command)[-1])["instances"]
    row = pd.DataFrame([record]).astype({"joined": "datetime64[ns]"})[list(table)]
    (prediction,) = json.loads(printed)["predictions"]
    assert [prediction["label"]] == label["data"] == model.predict(row).tolist()
    np.testing.assert_allclose([prediction["probabilities"]], model.predict_proba(row), atol=1e-6)
    assert probabilities["data"] == prediction["probabilities"]
    assert not re.search(r"1987-|70\d\d\.25", command + json.dumps(document))
