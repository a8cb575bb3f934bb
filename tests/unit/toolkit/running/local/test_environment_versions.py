"""The versions of several models become one environment, or a clear error."""

from __future__ import annotations

from pathlib import Path

import pytest

from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.running.local.training.environment import TrainingEnvironmentError, provide_training_environment
from ensemblectl.running.local.training.requirements import TrainedModel, TrainingVersions, merge_versions


def merge(*, may_run_code: bool = True, **pins: str) -> TrainingVersions:
    return merge_versions(TrainedModel(name, tuple(text.split()), may_run_code) for name, text in pins.items())


def test_only_libraries_with_unstable_files_must_agree() -> None:
    versions = merge(a="scikit-learn==1.3.2 scipy==1.9.3 python==3.9", b="scikit-learn==1.3.2 scipy==1.11.4")

    assert versions.required == {"scikit-learn": "1.3.2"}
    assert versions.preferred == {"scipy": "1.11.4"}
    assert "numpy<2" in versions.list_limits()


@pytest.mark.parametrize(
    ("pins", "message"),
    [
        ({"a": "scikit-learn==1.3.2", "b": "scikit-learn==1.5.2"}, "'a' needs scikit-learn 1.3.2, but 'b' needs 1.5.2"),
        ({"a": "scikit-learn==1.3.2 scikit-learn==1.5.2"}, "init --training-env"),
        ({"a": "scikit-learn==1.2.2"}, "1.2.2, expected 1.3"),
        ({"a": "cloudpickle==2.2.1 python==3.10"}, "python 3.10, expected 3.11"),
    ],
)
def test_conflicting_or_unsupported_versions_are_rejected(pins: dict[str, str], message: str) -> None:
    with pytest.raises(ModelInvalidError, match=message):
        merge(**pins)


def test_unknown_package_needs_the_opt_in_and_the_project_is_never_installed() -> None:
    pins = "ensemblectl==9.0 my-features==1.0"

    assert merge(a=pins) == TrainingVersions(preferred={"my-features": "1.0"})
    assert merge(a=pins, may_run_code=False) == TrainingVersions(untrusted={"my-features==1.0"})


@pytest.mark.lengthy
def test_failed_build_is_one_line_and_ignores_settings_beside_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("UV_OFFLINE", "true")
    monkeypatch.chdir(tmp_path)
    Path("uv.toml").write_text("invalid")

    with pytest.raises(TrainingEnvironmentError, match="uv cannot build") as caught:
        provide_training_environment(merge(a="scikit-learn==1.3.99"))

    assert "\n" not in str(caught.value)
    assert "uv.toml" not in str(caught.value)
    assert not list(tmp_path.rglob("versions.json"))
