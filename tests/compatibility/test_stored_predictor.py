"""The AutoGluon predictor that release a490328a imported gives the same results, on the Python that trained it."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.autogluon_predictors import REQUIREMENT
from support.environments import provide_old_environment
from support.stored_scores import assert_same_scores, copy_folder, resume_scoring


@pytest.mark.timeout(900)
def test_imported_autogluon_predictor_gives_the_same_scores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The stack has two levels, a fold on each fast path, and folds that run AutoGluon's own code."""
    environment = provide_old_environment(REQUIREMENT, "torch")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    folder = copy_folder("autogluon", tmp_path)

    summary = resume_scoring(environment, folder, ["part-000000.parquet"], "--data", "rows.csv", "--members")

    assert (summary["rows"], summary["resumedRows"]) == (12, 0)
    assert_same_scores(folder)
