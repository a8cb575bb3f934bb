"""Builds a tiny image with Buildah, and pushes it to a real registry that requires a login."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from ensemble_runtime.errors import VerificationError
from ensemblectl.cluster.push.images.builder import ImageBuildError, provide_image
from ensemblectl.cluster.push.images.check import ImageCheck
from ensemblectl.cluster.push.registry import Repository
from ensemblectl.util.choices import ImageBuilder
from support.main_job import run
from support.stores import find_program, run_registry

pytestmark = pytest.mark.extended

DOCKERFILE = b"FROM scratch\nARG PIP_INDEX_URL\nCOPY shared /\n# The layers above are shared.\nCOPY file /\n"
CONTEXT = {"Dockerfile": DOCKERFILE, "shared/library": b"large", "file": b"1"}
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


def accept(builder: ImageBuilder, image: str) -> None:
    run(builder, "inspect", "--type", "image", image)


def reject(builder: ImageBuilder, image: str) -> None:
    raise VerificationError(image)


def test_failed_check_stops_a_new_image_and_a_pushed_one(repository: str, tmp_path: Path) -> None:
    with pytest.raises(VerificationError):
        provide_image(CONTEXT, repository, PLATFORM, None, reject)
    assert not list(tmp_path.glob("registry/**/data"))

    provide_image(CONTEXT, repository, PLATFORM, None, accept)
    assert list(tmp_path.glob("registry/**/data"))
    with pytest.raises(VerificationError):
        provide_image(CONTEXT, repository, PLATFORM, None, reject)


def test_machine_without_a_cache_builds_on_the_shared_layers_of_the_registry(repository: str) -> None:
    images = []

    def record(builder: ImageBuilder, image: str) -> None:
        images.append(json.loads(run(builder, "inspect", "--type", "image", image).stdout)["OCIv1"])

    provide_image(CONTEXT, repository, PLATFORM, None, record)
    run("buildah", "rmi", "--all")  # of this test's storage
    provide_image(CONTEXT | {"file": b"2"}, repository, PLATFORM, None, record)

    first, second = (image["rootfs"]["diff_ids"] for image in images)
    assert first[0] == second[0] and first[1] != second[1]
    assert images[0]["history"][0]["created"] == images[1]["history"][0]["created"]


def test_image_that_cannot_run_here_is_pushed_with_a_warning(
    repository: str, capfd: pytest.CaptureFixture[str]
) -> None:
    spec = {
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
        "members": [{"name": "a", "model": {"uri": "file://./a.onnx", "format": "ONNX"}}],
    }
    header = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "a"}}
    check = ImageCheck(header | {"spec": spec}, {}, {}, PLATFORM)

    provide_image(CONTEXT, repository, PLATFORM, None, check.run)

    assert re.search("was not checked.*buildah cannot run it", capfd.readouterr().err)


def test_image_is_built_once_for_each_context(
    repository: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    image = provide_image(CONTEXT, repository, PLATFORM, None, accept)
    assert provide_image(CONTEXT | {"file": b"2"}, f"{repository}:v1", PLATFORM, None, accept) != image

    (tmp_path / "buildah").unlink()
    assert provide_image(CONTEXT, f"{repository}:v1", PLATFORM, None, accept) == image
    assert image == f"{repository}@{Repository(f'oci://{repository}').find_image('v1')}"
    captured = capfd.readouterr()
    assert captured.out == "" and "was not checked" in captured.err
    with pytest.raises(ImageBuildError, match=r"buildah is not installed.*--build-context"):
        provide_image(CONTEXT, repository, "linux/arm64", None, accept)


def test_failed_build_is_an_error(repository: str) -> None:
    with pytest.raises(ImageBuildError, match="`buildah build` exited"):
        provide_image({"Dockerfile": CONTEXT["Dockerfile"]}, repository, PLATFORM, ImageBuilder.BUILDAH, accept)
