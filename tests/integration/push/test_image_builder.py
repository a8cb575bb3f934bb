"""Builds a tiny image with Buildah, and pushes it to a real registry that requires a login."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from ensemblectl.choices import ImageBuilder
from ensemblectl.push.images.builder import ImageBuildError, provide_image
from ensemblectl.push.registry import Repository
from support.stores import find_program, run_registry

pytestmark = pytest.mark.extended

CONTEXT = {"Dockerfile": b"FROM scratch\nARG PIP_INDEX_URL\nCOPY file /\n", "file": b"1"}
PLATFORM = "linux/amd64"


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Buildah is the only program on the PATH, and has a storage of its own."""
    storage = f'[storage]\ndriver = "vfs"\ngraphroot = "{tmp_path}/graph"\nrunroot = "{tmp_path}/run"\n'
    (tmp_path / "storage.conf").write_text(storage)
    (tmp_path / "buildah").symlink_to(find_program("buildah"))
    with run_registry(tmp_path) as registry:
        (tmp_path / "auth.json").write_text(registry.environment["DOCKER_AUTH_CONFIG"])
        monkeypatch.setenv("REGISTRY_AUTH_FILE", str(tmp_path / "auth.json"))
        monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
        monkeypatch.setenv("CONTAINERS_STORAGE_CONF", str(tmp_path / "storage.conf"))
        monkeypatch.setenv("PATH", str(tmp_path))
        yield f"{registry.host}/team/runtime"


def test_image_is_built_once_for_each_context(
    repository: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    image = provide_image(CONTEXT, repository, PLATFORM, None)
    assert provide_image(CONTEXT | {"file": b"2"}, f"{repository}:v1", PLATFORM, None) != image

    (tmp_path / "buildah").unlink()
    assert provide_image(CONTEXT, f"{repository}:v1", PLATFORM, None) == image
    assert image == f"{repository}@{Repository(f'oci://{repository}').find_image('v1')}"
    assert capfd.readouterr().out == ""
    with pytest.raises(ImageBuildError, match=r"buildah is not installed.*--build-context"):
        provide_image(CONTEXT, repository, "linux/arm64", None)


def test_failed_build_is_an_error(repository: str) -> None:
    with pytest.raises(ImageBuildError, match="`buildah build` exited"):
        provide_image({"Dockerfile": CONTEXT["Dockerfile"]}, repository, PLATFORM, ImageBuilder.BUILDAH)
