"""Each step of a saved ensemble is checked alone, so a fault is named, and rounding or a new day stops no replica."""

from __future__ import annotations

import json
import os
import shutil
import time
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml
from lightgbm import LGBMRegressor
from typer.testing import CliRunner

import ensemblectl
from ensemble_runtime.checks.comparison import Comparison, StepMismatch
from ensemble_runtime.checks.samples import read_samples
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.errors import EnsembleError, UnverifiedError, VerificationError
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemble_runtime.programs.verification.transforms import check_transforms
from ensemblectl.cli.main import app
from ensemblectl.running.local.profiling import _measure_transforms
from ensemblectl.saving.checking import remedies
from ensemblectl.saving.checking.check import ServerCheck, TooManyFlipsError, verify_in_new_process
from ensemblectl.util.manifests.files import read_manifest
from support.fixed_profiles import add_fixed_profiles
from support.fixed_timings import add_fixed_timings
from support.gpu import stub_libraries
from support.saving import read_spec

SCANS = [{"scan": scan} for scan in np.random.default_rng(0).integers(-4, 5, (4, 400)) + 0.5]
for flipping in SCANS[:2]:
    flipping["scan"][7] = 0.0


def read_error(step):
    """Return what the environment adds to a step, in the place of another package or device."""
    return float(os.environ.get(f"ERROR_OF_{step}", "0"))


def read_scan(record):
    return record["scan"][None] + read_error("PREPROCESSING")


def segment(rows):
    return rows + read_error("MEMBER")


def encode_mask(outputs, record):
    mask = outputs["net"].ravel() > read_error("COMBINE")
    return {"runs": " ".join(map(str, np.flatnonzero(np.diff(mask, prepend=False, append=False))))}


def count_days(frame):
    return (pd.Timestamp.today() - frame.signup).dt.days.to_numpy(float)[:, None]


def read_month(frame):
    return frame.signup.dt.month.to_numpy(float)[:, None] + read_error("PREPROCESSING")


def take_days(outputs, frame):
    return outputs["days"][:, 0] + read_error("COMBINE")


def verify(manifest, *options):
    """Return the exit code and the report."""
    result = CliRunner().invoke(app, ["verify", str(manifest), "-o", "json", *options])
    assert result.stdout, result.exception
    return getattr(result.exception, "exit_code", result.exit_code), json.loads(result.stdout)


def check_as_a_worker(manifest, **options):
    """Run the check of a transform worker in this process."""
    spec = read_manifest(manifest).ensemble.spec
    files = fetch_transform_files(spec, manifest.parent)
    files[SAMPLES_KEY] = fetch(spec.verification.source, manifest.parent)
    check_transforms(load_chain(spec, files), spec, files, **options)


@pytest.fixture(scope="module")
def masks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("masks")
    manifest = ensemblectl.save(folder, {"net": (segment, read_scan)}, encode_mask, data=SCANS, verify=False).manifest
    add_fixed_profiles(manifest)
    return manifest


@pytest.mark.parametrize("error", ["1", "not a number"])
@pytest.mark.parametrize(("step", "name"), [("PREPROCESSING", "the preprocessing"), ("COMBINE", "function 'combine'")])
def test_function_that_differs_or_fails_is_named(masks, monkeypatch, step, name, error):
    check_as_a_worker(masks)
    monkeypatch.setenv(f"ERROR_OF_{step}", error)
    with pytest.raises(VerificationError, match=f"^{name} does not match"):
        check_as_a_worker(masks)


def test_member_that_differs_is_named(masks, monkeypatch):
    monkeypatch.setenv("ERROR_OF_MEMBER", "1")

    code, report = verify(masks)

    assert (code, report["result"]) == (VerificationError.exit_code, "mismatch")
    assert [step["step"] for step in report["steps"]] == ["member 'net'"]
    assert report["saved"][0]["isMismatch"]


def test_own_method_is_compared_before_the_program_changes_its_output(tmp_path, monkeypatch):
    import torch

    class Heads(torch.nn.Linear):
        def forward(self, rows):
            scores = super().forward(rows)
            return {"scores": scores, "doubled": 2 * scores + read_error("MEMBER")}

    torch.manual_seed(0)
    model = Heads(400, 3).eval()

    @torch.no_grad()
    def predict(record):
        outputs = model(torch.tensor(record["scan"][None], dtype=torch.float32))
        outputs["scores"] += outputs["doubled"]
        return outputs["scores"][0].tolist()

    report = ensemblectl.save(tmp_path / "heads", {"net": model}, predict=predict, data=SCANS, verify=False)

    check_as_a_worker(report.manifest, runs_own_methods=True)
    monkeypatch.setenv("ERROR_OF_MEMBER", "1")
    with pytest.raises(VerificationError, match=r"^model 'net' does not match"):
        check_as_a_worker(report.manifest, runs_own_methods=True)


def test_rounding_that_changes_a_mask_as_text_is_counted_and_stops_no_replica(masks, monkeypatch):
    monkeypatch.setenv("ERROR_OF_MEMBER", "1e-6")

    code, report = verify(masks)

    assert (code, report["result"]) == (0, "match")
    assert [(flips["output"], flips["mismatchedRows"]) for flips in report["flips"]] == [("runs", [0, 1])]


@pytest.mark.slow
def test_mask_as_text_lets_a_replica_start_in_tf32(tmp_path, monkeypatch):
    import torch

    class Blur(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Conv2d(1, 1, 3, padding=1, bias=False)

        def forward(self, scans):
            # ONNX lacks this function, and only torch computes on the stub GPU.
            return self.layer(scans) + 0 * torch.special.i0e(scans)

    torch.manual_seed(0)
    records = [{"scan": scan} for scan in torch.randn(4, 1, 192, 192).numpy()]
    report = ensemblectl.save(tmp_path / "masks", {"net": Blur().eval()}, encode_mask, data=records, verify=False)
    document = yaml.safe_load(report.manifest.read_text())
    document["spec"] |= {"devices": {"kinds": ["GPU"]}, "disableEngines": True}
    document["spec"]["members"][0]["batchSizes"] = [1]
    report.manifest.write_text(yaml.safe_dump(document))
    for name, value in stub_libraries.environment(tmp_path).items():
        monkeypatch.setenv(name, value)

    check = verify_in_new_process(report.manifest)

    assert [flips.output for flips in check.flips] == ["runs"]


@pytest.fixture
def set_time_zone():
    with pytest.MonkeyPatch.context() as patch:

        def set_zone(zone):
            patch.setenv("TZ", zone)
            time.tzset()

        yield set_zone
    time.tzset()


def save_signups(folder, **options):
    """Return the report, and a signup of 10.5 days ago. Half a day keeps the test away from any boundary."""
    latest = pd.Timestamp.today().floor("s") - pd.Timedelta(days=10.5)
    data = pd.DataFrame({"signup": pd.date_range(end=latest, periods=8)})
    members = {"days": (np.abs, count_days), "month": (np.sqrt, read_month)}
    return ensemblectl.save(folder, members, take_days, data=data, batched=True, **options), latest


def test_function_that_reads_the_clock_serves_the_next_day(tmp_path, set_time_zone, monkeypatch):
    set_time_zone("AAA+12")
    report, signup = save_signups(tmp_path / "signups", verify=False)
    (warning,) = [warning for warning in report.warnings if "clock" in warning]
    assert warning.startswith("function 'count_days'")
    add_fixed_profiles(report.manifest)
    set_time_zone("BBB-12")  # 24 hours later

    with ensemblectl.Ensemble.load(report.manifest) as ensemble:
        assert ensemble.predict(pd.DataFrame({"signup": [signup]}))["prediction"].tolist() == [11]

    code, verified = verify(report.manifest, "--strict")
    assert (code, verified["result"]) == (UnverifiedError.exit_code, "unverified")
    assert [(step["step"], step["readsClock"]) for step in verified["steps"]] == [("the preprocessing", True)]

    for other_step in ("PREPROCESSING", "COMBINE"):
        with monkeypatch.context() as patch:
            patch.setenv(f"ERROR_OF_{other_step}", "1")
            with pytest.raises(VerificationError, match=other_step.lower()):
                check_as_a_worker(report.manifest)


def log_duration(function):
    def timed(*arguments):
        started = time.time()
        result = function(*arguments)
        print(f"it took {time.time() - started:.3f} s")
        return result

    return timed


def test_only_a_step_whose_result_follows_the_clock_is_excused(tmp_path):
    launch = time.time()

    def apply_discount(record):
        return read_scan(record) * (0.9 if time.time() - launch < 10**7 else 1)

    members = {"timed": (log_duration(np.abs), log_duration(read_scan)), "dated": (np.abs, apply_discount)}
    combine = log_duration(lambda outputs, _: outputs["timed"].sum())
    report = ensemblectl.save(tmp_path / "timed", members, combine, data=SCANS, verify=False)
    (warning,) = [warning for warning in report.warnings if "reads the clock" in warning]
    assert warning.startswith("function 'apply_discount'")


def test_result_in_the_order_of_a_set_is_rejected(tmp_path):
    def list_reasons(outputs, record):
        return list({"large", "blurred"})

    with pytest.raises(EnsembleError, match="function 'combine' depends on the hash seed"):
        ensemblectl.save(tmp_path / "reasons", {"net": (np.abs, read_scan)}, list_reasons, data=SCANS)


def test_clock_excuses_no_difference_while_plain_python_is_unchanged(tmp_path, monkeypatch):
    step = StepMismatch(step="the preprocessing", cause="it differs", records=(0,), reads_clock=True)
    monkeypatch.setattr(remedies, "verify_in_new_process", lambda *_: ServerCheck(None, dated_steps=[step]))
    with pytest.raises(EnsembleError, match="the preprocessing differs from plain Python"):
        save_signups(tmp_path / "signups")


def test_member_and_combine_that_read_the_clock_are_not_enforced(tmp_path, set_time_zone, caplog):
    def add_year(rows):
        return rows + pd.Timestamp.today().year

    def add_zone(outputs, record):
        return outputs["net"][0, 0] + time.localtime().tm_gmtoff

    set_time_zone("AAA+12")
    report = ensemblectl.save(tmp_path / "dated", {"net": (add_year, read_scan)}, add_zone, data=SCANS, verify=False)
    set_time_zone("BBB-12")

    check_as_a_worker(report.manifest)

    assert "function 'combine' reads the clock, and is unverified" in caplog.text
    assert not read_samples(report.manifest.with_suffix(".samples.npz")).members


@pytest.mark.parametrize("do_engines_flip", [True, False])
def test_too_many_flips_are_tried_without_engines(tmp_path, monkeypatch, do_engines_flip):
    data = pd.DataFrame({"a": np.arange(8.0)})
    members = {"trees": LGBMRegressor(n_estimators=2, min_child_samples=2, verbose=-1).fit(data, data.a)}
    flips = Comparison(output="y", rows=8, tolerance=0, largest_difference=1, mismatched_rows=[0], is_mismatch=True)

    def serve(manifest, _):
        (member,) = read_manifest(manifest).ensemble.spec.members
        if member.engines is None or not do_engines_flip:
            raise TooManyFlipsError(flips)
        return ServerCheck(0.0, [flips])

    monkeypatch.setattr(remedies, "verify_in_new_process", serve)
    if not do_engines_flip:
        with pytest.raises(EnsembleError, match="although every step matches"):
            ensemblectl.save(tmp_path / "stack", members, data=data)
        return
    report = ensemblectl.save(tmp_path / "stack", members, data=data)
    assert "trees: the engines are turned off" in str(report)
    assert report.flipped == {"y": 1}


@pytest.mark.slow
def test_engines_that_flip_a_second_level_are_turned_off(tmp_path, monkeypatch):
    data = pd.DataFrame(np.random.default_rng(0).normal(size=(64, 2)), columns=["a", "b"])
    trees = LGBMRegressor(n_estimators=10, min_child_samples=2, verbose=-1).fit(data, data.a * data.b)
    # Like a second-level tree model, it splits at the first level's own predictions.
    splits = np.unique(trees.predict(data))

    def stack(outputs, frame):
        return 100.0 * np.searchsorted(splits, outputs["trees"])

    def verify_with_fixed_profiles(manifest, isolation):
        profiled = Path(shutil.copy(manifest, manifest.with_stem("profiled")))
        add_fixed_profiles(profiled)
        return verify_in_new_process(profiled, isolation)

    monkeypatch.setattr(remedies, "verify_in_new_process", verify_with_fixed_profiles)
    monkeypatch.setenv("PYTHONPATH", add_fixed_timings(os.environ)["PYTHONPATH"])
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    report = ensemblectl.save(tmp_path / "stack", {"trees": trees}, stack, data=data, batched=True)

    assert read_spec(report.manifest)["members"][0]["engines"] == {"disable": ["*"]}
    assert [warning for warning in report.warnings if warning.startswith("trees: the engines are turned off")]
    assert (report.largest_difference, report.flipped) == (0, {})


def test_saving_over_a_folder_of_release_6_removes_its_results(tmp_path):
    folder = shutil.copytree(Path(__file__).parents[3] / "unit/stored/f7ceee30/saved/rule", tmp_path / "rule")
    ensemblectl.save(folder, {"net": (segment, read_scan)}, data=SCANS, verify=False)
    assert [path.name for path in folder.glob("*.npz")] == ["ensemble.samples.npz"]


def test_clock_excuses_a_rejected_record_but_no_missing_file(tmp_path):
    expiry = tmp_path / "expiry"
    expiry.write_text("inf")

    def read_fresh_scan(record):
        if time.time() > float(expiry.read_text()):
            raise ValueError("the scan is too old")
        return read_scan(record)

    report = ensemblectl.save(tmp_path / "fresh", {"net": (segment, read_fresh_scan)}, data=SCANS, verify=False)
    expiry.write_text("0")
    check_as_a_worker(report.manifest)

    expiry.unlink()
    with pytest.raises(VerificationError, match="FileNotFoundError"):
        check_as_a_worker(report.manifest)


def test_functions_that_take_a_file_are_profiled_on_a_stored_record(tmp_path):
    def read_rows(record):
        return np.load(record["file"])

    np.save(tmp_path / "rows.npy", np.ones((3, 2)))
    records = [{"file": tmp_path / "rows.npy"}]
    report = ensemblectl.save(
        tmp_path / "files", {"net": (segment, read_rows)}, encode_mask, data=records, verify=False
    )

    profile = _measure_transforms(read_manifest(report.manifest).ensemble.spec, None, quiet=True)

    assert profile.transform.rows == 3
