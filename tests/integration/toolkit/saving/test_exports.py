"""Which exporter `save` uses for a torch module, and what it reports if none works. These tests start no server."""

from __future__ import annotations

import statistics
import threading

import numpy as np
import onnx
import onnxruntime
import pytest
import torch
from torch import nn

import ensemblectl
from ensemble_runtime.config.formats import source_info
from ensemble_runtime.models.backends.onnx.graph import get_attribute
from ensemble_runtime.models.devices.placement import apply_placement
from ensemblectl.importing.authoring.torch_export import TorchExport
from ensemblectl.saving.formats import networks
from ensemblectl.util.manifests.files import read_manifest

ROWS = np.random.default_rng(0).normal(size=(8, 4)).astype(np.float32)


class Calling(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function
        self.scale = nn.Parameter(torch.ones(4))  # this fixes the width

    def forward(self, rows):
        return self.function(self.scale * rows)


def save(folder, function, dtype=torch.float32):
    members = {"m": (Calling(function).to(dtype).eval(), lambda record: record["x"][None])}
    records = [{"x": row} for row in ROWS[:3]]
    return ensemblectl.save(folder / "saved", members, lambda y, _: y["m"][0], data=records, verify=False)


@pytest.fixture
def only_tracer(monkeypatch):
    def fail(*_):
        raise RuntimeError("a later reason")

    monkeypatch.setattr(networks, "_export_to_onnx", fail)
    monkeypatch.setattr(networks, "_export_program", fail)


def locate_body(function):
    return f"{__file__}:{function.__code__.co_firstlineno + 1}"


def branch_on_value(rows):
    return rows.half() if rows.sum() > -100 else -rows


def loop_over_steps(rows):
    assert rows.shape[1] == 4
    steps = rows.transpose(0, 1)
    state = steps[len(steps) - 1]
    for step in steps:
        state = torch.tanh(state + step)
    return state[:, None]


def count_large_batch(rows):
    return rows + len(rows[40:])


def count_outliers(rows):
    return rows + len(rows[rows > 1e9])


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])  # the second runs in a `TorchFunctionMode`
def test_eager_member_may_use_gpus_and_reports_the_first_reason(tmp_path, only_tracer, capsys, dtype):
    report = save(tmp_path, branch_on_value, dtype)

    (warning,) = [warning for warning in report.warnings if "not accelerated" in warning]
    assert warning.endswith(f": {locate_body(branch_on_value)} reads a tensor in Python")
    assert "exporting" not in capsys.readouterr().err  # its calls must not share a batch, so no export could serve it
    spec = read_manifest(report.manifest).ensemble.spec
    assert spec.gpu_frameworks == {"torch"}
    assert source_info(spec.members[0].model).image == "full"


class SignalNetwork(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem = nn.Sequential(nn.Conv1d(1, 4, 3, stride=2, padding=2), nn.ReLU(), nn.MaxPool1d(2, padding=1))
        self.block = nn.Sequential(nn.BatchNorm1d(4), nn.Conv1d(4, 4, 2, padding="same", dilation=3, groups=2))
        self.offsets = nn.Parameter(torch.rand(4, 1))

    def forward(self, signals):
        features = self.stem(signals)
        return (features + self.block(features) + self.offsets).softmax(dim=1).mean(dim=2)


@pytest.mark.filterwarnings("ignore:Using padding='same'")
def test_1d_convolutions_are_stored_as_2d_ones(tmp_path):
    network = SignalNetwork().eval()
    signals = np.random.default_rng(0).normal(size=(3, 1, 20)).astype(np.float32)
    members = {"m": (network, lambda record: record["x"][None])}
    records = [{"x": signal} for signal in signals]
    report = ensemblectl.save(tmp_path / "saved", members, lambda y, _: y["m"][0], data=records, verify=False)

    path = report.manifest.parent / "members/m.onnx"
    convolutions = [node for node in onnx.load(path).graph.node if node.op_type == "Conv"]
    assert [get_attribute(node, "strides") for node in convolutions] == [[1, 2], [1, 1]]
    session = onnxruntime.InferenceSession(path)
    (output,) = session.run(None, {session.get_inputs()[0].name: 2 * signals})
    np.testing.assert_allclose(output, network(torch.tensor(2 * signals)).detach().numpy(), atol=1e-6)


def test_reason_within_a_library_names_the_users_line_too(tmp_path, only_tracer):
    def call_library(rows):
        return rows * statistics.fmean([rows[0, 0]])

    report = str(save(tmp_path, call_library))
    assert "statistics.py" in report
    assert f"(from {locate_body(call_library)})" in report


def test_loop_over_a_fixed_axis_and_an_assertion_need_no_slow_exporter(tmp_path, only_tracer):
    report = save(tmp_path, loop_over_steps)

    session = onnxruntime.InferenceSession(report.manifest.parent / "members/m.onnx")
    (output,) = session.run(None, {session.get_inputs()[0].name: ROWS})
    np.testing.assert_allclose(output, loop_over_steps(torch.tensor(ROWS)).numpy(), atol=1e-5)


@pytest.mark.parametrize("function", [count_large_batch, count_outliers])
def test_length_that_only_other_inputs_change_is_not_traced(tmp_path, only_tracer, function):
    assert save(tmp_path, function).formats == {"m": "Python"}


def test_export_that_never_ends_is_stopped(tmp_path, monkeypatch):
    def hang(*_):
        while True:
            threading.Event().wait(0.01)

    monkeypatch.setattr(networks, "EXPORT_SECONDS", 0.1)
    monkeypatch.setattr(networks, "_trace_to_onnx", hang)
    report = save(tmp_path, loop_over_steps)

    assert report.formats == {"m": "Python"}
    assert "its export was stopped after" in str(report)


class Fold(nn.Module):
    def __init__(self, limit):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
        self.layers[1].running_mean.normal_()
        self.limit = limit

    def forward(self, rows):
        assert int(rows.shape[1]) == 4  # the tracer cannot prove this harmless
        return self.layers(rows).clamp(max=self.limit)


def test_folds_share_one_export_unless_they_differ_in_a_constant_that_no_example_reaches(tmp_path, monkeypatch):
    exported = []
    export = TorchExport.export_unoptimized
    monkeypatch.setattr(TorchExport, "export_unoptimized", lambda job: exported.append(job) or export(job))
    torch.manual_seed(0)
    folds = {"a": Fold(100.0).eval(), "b": Fold(100.0).eval(), "c": Fold(200.0).eval()}
    ensemblectl.save(tmp_path / "saved", folds, data=[{"x": row} for row in ROWS[:3]], verify=False)

    assert len(exported) == 2
    rows = np.concatenate([ROWS, 1e4 * ROWS])
    for name, fold in folds.items():
        session = onnxruntime.InferenceSession(tmp_path / f"saved/members/{name}.onnx")
        (output,) = session.run(None, {session.get_inputs()[0].name: rows})
        np.testing.assert_allclose(output, fold(torch.tensor(rows)).detach(), rtol=1e-3, atol=1e-5)


def test_missing_onnxscript_is_reported_and_torch_is_pinned(tmp_path, monkeypatch):
    monkeypatch.setattr(networks, "find_spec", lambda _: None)
    report = save(tmp_path, lambda rows: rows if rows.size(1) == 4 else -rows)

    assert report.formats == {"m": "TorchExport"}
    assert "install onnxscript" in str(report)
    (member,) = read_manifest(report.manifest).ensemble.spec.members
    assert member.model.trained_with == (f"torch=={torch.__version__.partition('+')[0]}",)


def test_program_from_float64_rows_accepts_the_backends_float32(tmp_path, monkeypatch):
    monkeypatch.setattr(networks, "find_spec", lambda _: None)
    records = [{"x": row} for row in ROWS[:3].astype(np.float64)]
    ensemblectl.save(tmp_path / "saved", {"m": Calling(torch.special.i0e).eval()}, data=records, verify=False)

    (output,) = torch.export.load(tmp_path / "saved/members/m.pt2").module()(torch.tensor(ROWS))
    torch.testing.assert_close(output, torch.special.i0e(torch.tensor(ROWS)))


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
def test_placement_keeps_the_fused_kernels_of_a_transformer():
    encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(4, 2, 8, batch_first=True), 1).eval()
    tokens = torch.tensor(ROWS)[None]
    padding = torch.arange(len(ROWS))[None] > 5
    with torch.no_grad():
        expected = encoder(tokens, src_key_padding_mask=padding)
        with apply_placement():
            torch.testing.assert_close(encoder(tokens.cuda(), src_key_padding_mask=padding), expected)
