"""A member with other versions than in training is unverified, unless predictions from training prove it.

The manifest claims the other version here. `tests/compatibility` trains with real older releases.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import joblib
import numpy as np
import pandas as pd
import pytest
import sklearn
from sklearn.compose import make_column_transformer
from sklearn.ensemble import VotingRegressor
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder

from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.checks.samples import Samples, read_samples
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.checking.verify.commands import CheckStatus, MemberCheck, UnverifiedReason
from ensemblectl.checking.verify.report import VerificationReport
from ensemblectl.checking.verify.stored.samples import store_samples
from ensemblectl.checking.verify.training import apply_training_versions
from ensemblectl.running.local.training.requirements import merge_versions
from ensemblectl.running.local.training.selection import list_trained_models
from ensemblectl.util.manifests.files import read_manifest
from support.main_job import run
from support.tables import init_table

ENSEMBLECTL = Path(sys.executable).with_name("ensemblectl")
MATCH = Comparison(
    output="probabilities", rows=40, tolerance=1e-4, largest_difference=0, mismatched_rows=(), is_mismatch=False
)
REPORT = VerificationReport(40, 40, [MemberCheck(member="churn", library="scikit-learn", comparisons=(MATCH,))])


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A folder with `ensemble.yaml`, whose samples were recorded with the versions of training."""
    folder = tmp_path_factory.mktemp("versions")
    table = pd.DataFrame({"age": np.linspace(0, 1, 40), "city": ["Malmö", "Lima"] * 20})
    encoding = make_column_transformer((OneHotEncoder(), ["city"]), remainder="passthrough")
    joblib.dump(make_pipeline(encoding, LogisticRegression()).fit(table, table.age > 0.4), folder / "churn.joblib")
    table.to_csv(folder / "rows.csv", index=False)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        generated = run(ENSEMBLECTL, "init", "churn.joblib", "--allow-pickle", cwd=folder)
        (folder / "ensemble.yaml").write_text(generated.stdout)
        run(ENSEMBLECTL, "verify", "ensemble.yaml", "--data", "rows.csv", "--write", "--training-env", cwd=folder)
        yield folder


@pytest.fixture
def samples(folder: Path) -> Samples:
    return read_samples(folder / "ensemble.samples.npz")


def write_older_manifest(folder: Path, samples: Samples) -> Path:
    file = folder / "older.yaml"
    file.write_text((folder / "ensemble.yaml").read_text().replace(f"=={sklearn.__version__}", "==1.5.2"))
    store_samples(file, samples)
    return file


def test_member_is_unverified_with_one_warning_and_gets_no_samples(folder: Path, samples: Samples) -> None:
    file = write_older_manifest(folder, replace(samples, as_trained=()))  # as earlier releases wrote them

    finished = run(ENSEMBLECTL, "verify", file, "--data", "rows.csv", "--write", "--output", "json", cwd=folder)

    (member,) = json.loads(finished.stdout)["members"]
    assert (member["result"], member["reason"]) == (CheckStatus.UNVERIFIED, UnverifiedReason.OTHER_VERSIONS)
    (warning,) = [line for line in finished.stderr.splitlines() if "1.5.2" in line]
    assert sklearn.__version__ in warning and "--training-env" in warning
    assert not read_samples(folder / "older.samples.npz").members


@pytest.mark.parametrize(("error", "outcome"), [(0, CheckStatus.VERIFIED), (0.1, CheckStatus.DIFFERS)])
def test_samples_from_training_decide(folder: Path, samples: Samples, error: float, outcome: CheckStatus) -> None:
    samples.batches[0].outputs["churn"]["probabilities"] += error

    report, kept = apply_training_versions(read_manifest(write_older_manifest(folder, samples)), REPORT, samples)

    assert report.outcome is outcome
    assert (kept is None) is (outcome is CheckStatus.DIFFERS)


def test_samples_of_another_file_prove_nothing(folder: Path, samples: Samples) -> None:
    stale = replace(samples, members={"churn": replace(samples.members["churn"], model="0" * 64)})

    report, _ = apply_training_versions(read_manifest(write_older_manifest(folder, stale)), REPORT, None)

    assert report.outcome is CheckStatus.UNVERIFIED


def test_expected_predictions_prove_the_member_or_blame_the_version(folder: Path, samples: Samples) -> None:
    manifest = read_manifest(write_older_manifest(folder, replace(samples, as_trained=())))
    mismatch = MATCH.model_copy(update={"is_mismatch": True})

    proven, _ = apply_training_versions(manifest, replace(REPORT, expected=[MATCH]), None)
    differing, _ = apply_training_versions(manifest, replace(REPORT, expected=[mismatch]), None)

    assert proven.members[0].outcome is CheckStatus.VERIFIED
    assert differing.members[0].outcome is CheckStatus.UNVERIFIED
    assert "1.5.2" in differing.expected_cause


@pytest.mark.filterwarnings("ignore:Trying to unpickle estimator")
def test_unpacked_members_keep_the_version_of_their_ensemble(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    rows = np.random.default_rng(0).random((20, 2))
    voter = VotingRegressor([("a", LinearRegression()), ("b", LinearRegression())]).fit(rows, rows[:, 0])
    with monkeypatch.context() as patch:
        patch.setattr(sklearn.base, "__version__", "1.5.2")
        joblib.dump(voter, "voter.joblib")

    spec = init_table("voter.joblib", "--allow-pickle").spec

    assert [member.model.trained_with for member in spec.members] == [("scikit-learn==1.5.2",)] * 2
    with pytest.raises(ModelInvalidError, match="init --training-env"):  # the installed version has written their files
        merge_versions(list_trained_models(spec))
