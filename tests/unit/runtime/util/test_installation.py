"""An install hint suits the way the project was installed."""

from __future__ import annotations

import json
import shlex
import sys
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement

from ensemble_runtime.util import installation
from ensemble_runtime.util.installation import suggest_extras, suggest_packages

PIP = [sys.executable, "-m", "pip", "install"]
ROOT = Path(__file__).parents[4]
METADATA = metadata.distribution("ensemblectl").read_text("METADATA") or ""
COMMIT = "0123456789abcdef0123456789abcdef01234567"


@pytest.fixture(autouse=True)
def dist_info(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An installation with pip and without a recorded source, which hides the real one."""
    folder = tmp_path / "site-packages" / "ensemblectl-0.1.0.dist-info"
    folder.mkdir(parents=True)
    (folder / "METADATA").write_text(METADATA)
    monkeypatch.syspath_prepend(folder.parent)
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr(installation, "find_spec", lambda name: object())
    return folder


@pytest.fixture
def without_pip(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(installation, "find_spec", lambda name: None)


def record_source(dist_info: Path, url: str, **details: Any) -> None:
    (dist_info / "direct_url.json").write_text(json.dumps({"url": url, **details}))


@pytest.mark.parametrize(("is_editable", "options"), [(True, ["--editable"]), (False, [])])
def test_checkout(dist_info: Path, tmp_path: Path, is_editable: bool, options: list[str]) -> None:
    checkout = tmp_path / "Jo's clone"
    checkout.mkdir()
    record_source(dist_info, checkout.as_uri(), dir_info={"editable": is_editable})
    assert shlex.split(suggest_extras("gpu", "torch")) == [*PIP, *options, f"{checkout}[gpu,torch]"]


def test_remains_of_a_build_do_not_hide_the_installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = installation.list_requirements(["s3"])
    remains = tmp_path / "clone" / "ensemblectl.egg-info"
    remains.mkdir(parents=True)
    (remains / "PKG-INFO").write_text(METADATA)
    monkeypatch.syspath_prepend(remains.parent)

    assert installation.list_requirements(["s3"]) == expected
    assert expected != [".[s3]"]


def test_wheel(dist_info: Path, tmp_path: Path) -> None:
    wheel = tmp_path / "ensemblectl-0.1.0-py3-none-any.whl"
    wheel.touch()
    record_source(dist_info, wheel.as_uri(), archive_info={})
    assert shlex.split(suggest_extras("s3")) == [*PIP, f"{wheel}[s3]"]


def test_wheel_at_a_url(dist_info: Path) -> None:
    url = "https://example.com/ensemblectl-0.1.0-py3-none-any.whl"
    record_source(dist_info, url, archive_info={})
    assert shlex.split(suggest_extras("s3")) == [*PIP, f"ensemblectl[s3] @ {url}"]


def test_git_url_keeps_the_installed_commit(dist_info: Path) -> None:
    vcs_info = {"vcs": "git", "commit_id": COMMIT, "requested_revision": "main"}
    record_source(dist_info, "https://example.com/all.git", vcs_info=vcs_info, subdirectory="serving")
    requirement = f"ensemblectl[s3] @ git+https://example.com/all.git@{COMMIT}#subdirectory=serving"
    assert shlex.split(suggest_extras("s3")) == [*PIP, requirement]


def test_local_git_url_gets_a_host(dist_info: Path, tmp_path: Path) -> None:
    record_source(dist_info, tmp_path.as_uri(), vcs_info={"vcs": "git", "commit_id": COMMIT})
    assert shlex.split(suggest_extras("s3")) == [*PIP, f"ensemblectl[s3] @ git+file://localhost{tmp_path}@{COMMIT}"]


def test_deleted_source_gives_the_packages_of_the_extra(dist_info: Path, tmp_path: Path) -> None:
    record_source(dist_info, (tmp_path / "deleted.whl").as_uri(), archive_info={})
    arguments = shlex.split(suggest_extras("trees"))[len(PIP) :]
    requirements = {requirement.name: requirement for requirement in map(Requirement, arguments)}
    libraries = {"catboost", "lightgbm", "scikit-learn", "xgboost"}
    assert set(requirements) == libraries | {"numba", "pandas", "skops"}
    assert requirements["xgboost"].marker is None


def test_every_extra_expands_to_third_party_packages() -> None:
    for extra in metadata.metadata("ensemblectl").get_all("Provides-Extra") or []:
        arguments = shlex.split(suggest_extras(extra))[len(PIP) :]
        requirements = [Requirement(argument) for argument in arguments]
        assert requirements
        assert "ensemblectl" not in {requirement.name for requirement in requirements}
        assert not [argument for argument in arguments if "extra" in argument]


def test_pipx(tmp_path: Path) -> None:
    (tmp_path / "pipx_metadata.json").write_text("{}")
    pip = f"pipx runpip {tmp_path.name}"
    assert suggest_extras("gcs", replacing=["old"]) == f"{pip} uninstall -y old && {pip} install 'gcsfs>=2024.6'"


@pytest.mark.usefixtures("without_pip")
def test_uv() -> None:
    assert shlex.split(suggest_packages("torch<2.16")) == [
        "uv",
        "pip",
        "install",
        "--python",
        sys.executable,
        "torch<2.16",
    ]


@pytest.mark.usefixtures("without_pip")
def test_image(monkeypatch: pytest.MonkeyPatch) -> None:
    prefix = "/opt/ensembles"
    assert f"--without-pip {prefix}" in (ROOT / "runtime" / "Dockerfile").read_text()
    monkeypatch.setattr(sys, "prefix", prefix)
    assert "-f runtime/extras.Dockerfile" in suggest_extras("tensorrt")
    assert "EXTRAS=tensorrt " in suggest_extras("tensorrt")
    assert "--build-image" in suggest_extras("gcs")
    assert "pandas in `model.trainedWith`" in suggest_packages("pandas")
    assert "'full'" in suggest_extras("torch")
    assert "'cuda12'" in suggest_extras("gpu-cuda12", "torch", replacing=["torch"])
