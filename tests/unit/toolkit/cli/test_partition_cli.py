from __future__ import annotations

import io
import json
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import numpy as np
import onnx
import pytest
import yaml
from onnx import TensorProto, helper, numpy_helper

from ensemblectl.checking.partition.rendering import GanttChart, _describe_speedups, render_partition_html

pytestmark = pytest.mark.lengthy

Run = Callable[..., subprocess.CompletedProcess[str]]

SIMULATED = ("--simulated-gpu", "speedup=4,launchUs=0,latencyUs=1", "--devices", "gpu,cpu")
"""Needs only one core."""


@pytest.fixture
def model(tmp_path: Path) -> Path:
    """A two-layer LSTM over 16 steps of 8 features, with a dynamic batch size."""
    random = np.random.default_rng(0)

    def weights(layer: int, *shape: int) -> onnx.TensorProto:
        return numpy_helper.from_array(
            random.normal(size=shape).astype(np.float32), f"w{layer}_{len(shape)}{shape[-1]}"
        )

    initializers, nodes, x = [numpy_helper.from_array(np.array([1]), "axis")], [], "x"
    for layer in range(2):
        own = [weights(layer, 1, 64, 8), weights(layer, 1, 64, 16), weights(layer, 1, 128)]
        own[0] = own[0] if layer == 0 else weights(7, 1, 64, 16)
        initializers += own
        names = [w.name for w in own]
        nodes.append(helper.make_node("LSTM", [x, *names], [f"y{layer}"], name=f"layer{layer}", hidden_size=16))
        nodes.append(helper.make_node("Squeeze", [f"y{layer}", "axis"], [f"s{layer}"], name=f"squeeze{layer}"))
        x = f"s{layer}"
    graph = helper.make_graph(
        nodes,
        "stack",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, [16, "rows", 8])],
        [helper.make_tensor_value_info("s1", TensorProto.FLOAT, [16, "rows", 16])],
        initializers,
    )
    path = tmp_path / "stack.onnx"
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)
    return path


def test_json_has_schedule_baselines_and_curve(ensemblectl: Run, model: Path, tmp_path: Path) -> None:
    html_path = tmp_path / "page.html"
    done = ensemblectl("partition", model, *SIMULATED, "--shape", "x=16,1,8", "-o", "json", "--html", html_path)
    assert done.returncode == 0
    messages = [line for line in done.stderr.splitlines() if not line.startswith("partitioning: ")]
    assert messages == ["measuring operators, then searching for a schedule", f"wrote {html_path}"]
    report = json.loads(done.stdout)
    assert report["simulated"] is True
    assert [device["kind"] for device in report["devices"]] == ["Simulated", "CPU"]
    assert set(report["placement"]["device"].values()) <= {0, 1}
    alone = [base["makespanMs"] for base in report["baselines"]]
    assert report["choice"]["makespanMs"] <= min(alone)
    sizes = [point["scarceBytes"] for point in report["curve"]]
    assert sizes == sorted(sizes, reverse=True)
    assert sizes[-1] == 0
    html = html_path.read_text()
    assert html.count(" ms</title>") == len(report["bars"])
    assert not re.search(r"<script|https?://|src=", html)


def test_memory_objective_offloads_everything_under_loose_latency(ensemblectl: Run, model: Path) -> None:
    options = ("--shape", "x=16,1,8", "--objective", "memory", "--latency-ms", 10_000, "-o", "yaml")
    done = ensemblectl("partition", model, *SIMULATED, *options)
    assert done.returncode == 0, done.stderr
    report = yaml.safe_load(done.stdout)
    assert report["choice"]["scarceBytes"] == 0
    assert report["choice"]["otherBytes"] > 0


def test_table_shows_gantt_chart_and_baselines(ensemblectl: Run, model: Path) -> None:
    done = ensemblectl("partition", model, *SIMULATED, "--shape", "x=16,1,8")
    assert done.returncode == 0, done.stderr
    for word in ("all on gpu", "all on cpu0", "chosen", "crossing", "█", "Memory on gpu", "is simulated"):
        assert word in done.stdout


@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        (("--objective", "memory"), 2, "needs"),
        (("--devices", "cpu"), 2, "expected two"),
        (("--devices", "tpu,cpu"), 69, "there is no device 'tpu' here"),
        ((*SIMULATED, "--simulated-gpu", "fast"), 65, "--simulated-gpu: got 'fast'"),
        ((*SIMULATED, "--simulated-gpu", "latencyUs=15us"), 65, "--simulated-gpu: got 'latencyUs=15us'"),
        ((*SIMULATED, "--simulated-gpu", "LSTM=0"), 65, "--simulated-gpu: got 'LSTM=0'"),
        ((*SIMULATED, "--shape", "x=a"), 65, "--shape: got 'x=a'"),
        ((*SIMULATED, "--shape", "z=4"), 65, "no input is named z"),
        (SIMULATED, 65, "input 'x' has shape [16, rows, 8]; specify its dimensions"),
        (
            (*SIMULATED, "--shape", "x=16,1,8", "--objective", "memory", "--latency-ms", "0.001"),
            70,
            "fastest schedule takes",
        ),
    ],
)
def test_invalid_options_set_message_and_exit_code(
    ensemblectl: Run, model: Path, options: tuple[str, ...], code: int, message: str
) -> None:
    done = ensemblectl("partition", model, *options)
    assert done.returncode == code
    assert message in done.stderr
    assert "Traceback" not in done.stderr


def test_invalid_or_missing_model_is_rejected(ensemblectl: Run, tmp_path: Path) -> None:
    (tmp_path / "no.onnx").write_bytes(b"no")
    assert ensemblectl("partition", tmp_path / "no.onnx", *SIMULATED).returncode == 68
    assert ensemblectl("partition", tmp_path / "absent.onnx", *SIMULATED).returncode == 66


REPORT = {
    "objective": "Latency",
    "batchSize": 1,
    "simulated": False,
    "devices": [{"name": "<gpu>", "kind": "GPU", "type": "A"}, {"name": "cpu0", "kind": "CPU", "type": "cpu-1"}],
    "choice": {"makespanMs": 10.0, "scarceBytes": 2**20, "otherBytes": 0, "busyMs": [10.0, 5.0], "timeSteps": 4},
    "baselines": [None, {"makespanMs": 12.0, "scarceBytes": 0, "otherBytes": 2**20, "timeSteps": None}],
    "curve": [{"makespanMs": 10.0, "scarceBytes": 2**20}, {"makespanMs": 12.0, "scarceBytes": 0}],
    "bars": [
        {"name": "lstm<1>", "device": 0, "startMs": 0.0, "endMs": 10.0},
        {"name": "lstm<2>", "device": 1, "startMs": 5.0, "endMs": 10.0},
    ],
    "transfers": [{"name": "t", "bytes": 4, "from": 0, "startMs": 4.0, "endMs": 5.0}],
}


def test_speedup_is_omitted_without_single_device_baseline() -> None:
    """For example, the GPU is too small and one operator has no CPU kernel."""
    alone = {"makespanMs": 6.0}
    devices = [{"type": "simulated-gpu"}, {"type": "cpu-1"}]
    report = {"devices": devices, "choice": {"makespanMs": 2.0}, "measuredMs": 3.0, "baselines": [None, alone]}
    assert _describe_speedups(report) == [
        "3.00x of the faster device alone",
        "measured with this schedule: 3 ms, 2.00x",
    ]
    report["baselines"] = [None, None]
    assert _describe_speedups(report) == ["the model fits on neither device alone", "measured with this schedule: 3 ms"]


def test_speedup_of_identical_devices_is_capped_at_2() -> None:
    """Operators timed in isolation can be slower than within their model."""
    report = {"choice": {"makespanMs": 2.0}, "baselines": [{"makespanMs": 6.0}] * 2}
    assert _describe_speedups(report | {"devices": [{"type": "cpu-1"}] * 2}) == ["2.00x of the faster device alone"]


def test_bar_length_is_proportional_to_duration() -> None:
    from rich.console import Console

    console = Console(width=200, record=True, file=io.StringIO(), force_terminal=True, color_system="truecolor")
    console.print(GanttChart(REPORT))
    first, second, crossing = console.export_text().splitlines()[:3]
    assert first.count("█") + first.count("▐") == 100
    assert second.count("█") + second.count("▐") == 50
    assert crossing.count("█") + crossing.count("▐") == 10
    assert "100%" in first and "50%" in second


@pytest.mark.parametrize("width", [80, 60])
def test_gantt_chart_fits_terminal_without_colour(width: int) -> None:
    from rich.console import Console

    console = Console(width=width, file=io.StringIO())
    console.print(GanttChart(REPORT))
    lines = console.file.getvalue().splitlines()
    assert max(map(len, lines)) <= width and "100%" in lines[0]
    assert "AAAA" in lines[0] and "BBBB" in lines[1] and "A lstm<1>  B lstm<2>" in lines[-1]


def test_partition_html_escapes_names() -> None:
    html = render_partition_html("<b>x</b>", REPORT | {"gap": {"fraction": 0.012, "proven": False}})
    assert "1.20% above the best that was found." in html
    assert "<b>" not in html
    assert "lstm<1>" not in html
    assert "lstm&lt;1&gt;" in html
