"""`save` compares its copies and exports with the user's own torch modules. These tests start no server."""

from __future__ import annotations

import zipfile
from copy import deepcopy

import numpy as np
import onnxruntime
import pytest
import torch
from torch import nn

import ensemblectl
from ensemble_runtime.checks.samples import read_samples
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.programs.functions.pickled.archive import read_archive
from ensemblectl.saving.checking import remedies
from ensemblectl.saving.checking.check import ServerCheck
from ensemblectl.saving.formats import sizes

RECORDS = [{"x": row} for row in np.random.default_rng(0).normal(0, 3, (4, 4)).astype(np.float32)]


@pytest.fixture(autouse=True)
def seed_torch():
    torch.manual_seed(0)


def add_batch_axis(record):
    return record["x"][None]


def take_first(outputs, _):
    return outputs["m"][0]


def save(folder, module, combine=take_first, *, data=RECORDS, verify=False):
    return ensemblectl.save(folder / "saved", {"m": (module, add_batch_axis)}, combine, data=data, verify=verify)


def call(module, rows, dtype=torch.float32):
    with torch.no_grad():
        return module(torch.tensor(rows, dtype=dtype)).float().numpy()


def call_stored(report, rows):
    """Run the member's file, whether it is a graph or a pickle."""
    (path,) = (report.manifest.parent / "members").iterdir()
    if path.suffix == ".zip":
        return call(read_archive(zipfile.Path(path), torch.get_num_threads())[1]["model"], rows)
    session = onnxruntime.InferenceSession(path)
    return session.run(None, {session.get_inputs()[0].name: rows})[0]


class Tapped(nn.Module):
    """Its head reads an inner layer, which a hook must put into `taps`."""

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 3))
        self.head = nn.Linear(6, 2)
        self.taps = {}

    def forward(self, rows):
        last = self.body(rows)
        return self.head(torch.cat([last, self.taps["inner"]], 1))


def make_hook(module, kind):
    if kind == "closure":
        return lambda _, __, output: module.taps.update(inner=output)
    if kind == "default":
        return lambda _, __, output, taps=module.taps: taps.update(inner=output)
    return eval("lambda _, __, output: net.taps.update(inner=output)", {"net": module})


@pytest.mark.parametrize("kind", ["closure", "default", "global"])
def test_hook_that_refers_to_its_module_is_exported(tmp_path, kind):
    module = Tapped().eval()
    module.body[1].register_forward_hook(make_hook(module, kind))
    module(torch.ones(1, 4))  # this leaves a tensor with a gradient function behind
    tap = module.taps["inner"]

    report = save(tmp_path, module)

    assert module.taps["inner"] is tap
    assert report.formats == {"m": "ONNX"}
    unseen = np.linspace(-2, 2, 8, dtype=np.float32).reshape(2, 4)
    np.testing.assert_allclose(call_stored(report, unseen), call(module, unseen), atol=1e-5)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_copy_that_differs_from_the_module_is_rejected(tmp_path, dtype):
    module = Tapped().eval().to(dtype)
    registry = [module]  # the copy's hook still finds the original here
    module.body[1].register_forward_hook(lambda _, __, output: registry[0].taps.update(inner=output))
    call(module, RECORDS[-1]["x"][None], dtype)

    with pytest.raises(EnsembleError, match=r"member 'm': its copy .* differs from your module .* hook"):
        save(tmp_path, module)


def test_hook_on_a_wrapper_is_not_dropped(tmp_path):
    module = nn.DataParallel(nn.Linear(4, 2)).eval()
    module.register_forward_hook(lambda _, __, output: output.softmax(1))
    with pytest.raises(EnsembleError, match="differs from your module"):
        save(tmp_path, module)


class FunctionalDropout(nn.Module):
    def forward(self, rows):
        return nn.functional.dropout(rows, 0.5, self.training)


@pytest.mark.parametrize("layer", [nn.Dropout(0.5), FunctionalDropout(), nn.BatchNorm1d(8)], ids=type)
def test_layer_in_training_mode_within_an_eval_mode_module_is_rejected(tmp_path, layer):
    module = nn.Sequential(nn.Linear(4, 8), layer, nn.Linear(8, 1)).eval()
    layer.train()
    with pytest.raises(EnsembleError, match=r"layers in training mode \(1\)"):
        save(tmp_path, module)
    assert [part.training for part in module.modules()] == [False, False, True, False]


def test_training_mode_without_an_effect_is_only_reported(tmp_path):
    module = nn.Sequential(nn.Linear(4, 2)).eval().append(nn.Tanh())
    assert [warning for warning in save(tmp_path, module).warnings if "layers 1 are in training mode" in warning]


class Counting(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Dropout(0.5))
        self.register_buffer("calls", torch.zeros(()))
        self.seen = []

    def forward(self, rows):
        self.calls += 1
        self.seen.append(None)
        self.latest = rows
        return self.layers(rows)


def test_module_in_training_mode_is_reported_and_left_as_it_was(tmp_path):
    module = Counting()
    earlier = deepcopy(module.state_dict())

    report = save(tmp_path, module)

    assert [warning for warning in report.warnings if "in training mode, but served in eval mode" in warning]
    assert all(part.training for part in module.modules())
    torch.testing.assert_close(module.state_dict(), earlier, rtol=0, atol=0)
    assert module.seen == []
    assert not hasattr(module, "latest")


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
@pytest.mark.parametrize("combine", [take_first, None], ids=["combine", "rule"])
def test_reported_difference_is_that_from_the_module_in_its_own_precision(tmp_path, monkeypatch, dtype, combine):
    monkeypatch.setattr(remedies, "verify_in_new_process", lambda *_: ServerCheck(0.0))  # an exact server
    module = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 2)).eval().to(dtype)

    report = save(tmp_path, module, combine, verify=True)

    differences = []
    for record in RECORDS:
        rows = add_batch_axis(record)
        differences.append(abs(call_stored(report, rows) - call(module, rows, dtype)).max())
    assert report.largest_difference == pytest.approx(max(differences), abs=1e-6)
    assert report.largest_difference > 1e-5
    assert [warning for warning in report.warnings if "float16 on cpu is stored as float32" in warning]
    assert module[0].weight.dtype == dtype
    # A replica in FP32 must be able to reproduce the stored results.
    case = read_samples(report.manifest.with_suffix(".samples.npz")).requests[0]
    np.testing.assert_allclose(case.results["prediction"], call_stored(report, case.inputs["x"]), atol=1e-6)


def test_labels_that_the_modules_precision_flips_are_counted(tmp_path):
    module = nn.Linear(1, 1, bias=False).eval().half()
    nn.init.ones_(module.weight)
    records = [{"x": np.array([value], np.float32)} for value in (1.0001, 0.5, 2.0)]
    report = save(tmp_path, module, lambda outputs, _: {"label": int(outputs["m"][0, 0] > 1)}, data=records)
    assert [warning for warning in report.warnings if warning.startswith("label: 1 of 3 records")]


def test_module_that_runs_only_as_a_copy_is_reported_as_unchecked(tmp_path):
    class Picky(nn.Linear):
        def forward(self, rows):
            if self.weight.dtype != torch.float32:
                raise RuntimeError("no kernel")
            return super().forward(rows)

    report = save(tmp_path, Picky(4, 2).eval().half())
    assert [warning for warning in report.warnings if "only a copy" in warning and "no kernel" in warning]


class Branching(nn.Module):
    def __init__(self, takes_branch):
        super().__init__()
        self.takes_branch = takes_branch
        self.scale = nn.Parameter(torch.ones(1))

    def forward(self, signals):
        if self.takes_branch(*signals.shape):
            signals = signals + 1
        return self.scale * signals.mean(1, keepdim=True)


def make_signals(*lengths):
    return [{"x": np.linspace(1, 2, length, dtype=np.float32)} for length in lengths]


@pytest.mark.parametrize(
    ("takes_branch", "shape"),
    [
        (lambda _, length: length % 16 != 0, (1, 110)),
        (lambda _, length: length == 777, (1, 777)),
        (lambda rows, _: rows > 40, (41, 160)),
    ],
    ids=["remainder", "one length", "rows"],
)
def test_export_does_not_freeze_a_branch_on_a_size(tmp_path, takes_branch, shape):
    module = Branching(takes_branch).eval()
    report = save(tmp_path, module, data=make_signals(160, 320))

    assert [warning for warning in report.warnings if "not accelerated" in warning and "shape" in warning]
    unseen = np.ones(shape, np.float32)
    np.testing.assert_allclose(call_stored(report, unseen), call(module, unseen))


def test_guard_against_sizes_that_the_module_rejects_keeps_the_export(tmp_path):
    def check_length(_, length):
        assert length >= 100
        return False

    assert save(tmp_path, Branching(check_length).eval(), data=make_signals(160, 320)).formats == {"m": "ONNX"}


def test_branch_on_a_batch_that_is_too_large_to_check_rejects_the_export(tmp_path, monkeypatch):
    monkeypatch.setattr(sizes, "MAX_CHECKED_BYTES", 2**12)
    report = save(tmp_path, Branching(lambda rows, _: rows > 40).eval(), data=make_signals(160))
    assert [warning for warning in report.warnings if "too large to check" in warning]


def test_neighbouring_lengths_expose_a_branch_that_no_exporter_sees(tmp_path):
    def is_odd(_, length):
        return isinstance(length, int) and length > 3 and length % 2 == 1

    assert save(tmp_path, Branching(is_odd).eval(), data=make_signals(160, 320)).formats == {"m": "Python"}


def test_branch_that_tracing_freezes_around_torchscript_is_reported(tmp_path):
    module = nn.Sequential(Branching(lambda _, length: length == 777), torch.jit.script(nn.Linear(1, 1))).eval()
    report = save(tmp_path, module, data=make_signals(160, 320))
    assert [warning for warning in report.warnings if "test_own_modules.py" in warning and "frozen" in warning]
