"""`push --build-image` builds real images for a saved photo ensemble, and runs its stored check inside them."""

from __future__ import annotations

import json
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from ensemblectl.cluster.push.images.check import run_in_image
from ensemblectl.util.choices import ImageBuilder, ImagePlatform
from support.built_images import LAZY_PACKAGE, WHALES, remove_images, write_manifest_without
from support.main_job import Workspace, read_json
from support.stores import run_registry
from support.testbed import enclosure

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(enclosure.missing() is not None, reason="this machine cannot build and run images"),
]


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setenv("BUILDAH_ISOLATION", "chroot")
    with run_registry(tmp_path, auth={}) as registry:
        yield registry.host
    remove_images(registry.host)


def push(workspace: Workspace, manifest: str, host: str) -> subprocess.CompletedProcess[str]:
    options = ["--build-image", f"{host}/runtime", "--builder", "buildah", *WHALES.image_options]
    return workspace.try_run("push", manifest, f"oci://{host}/models", *options)


def read_layers(host: str, reference: str) -> dict[str, int]:
    """Return the compressed size of each layer by its digest."""
    headers = {"Accept": "application/vnd.oci.image.manifest.v1+json"}
    request = urllib.request.Request(f"http://{host}/v2/runtime/manifests/{reference}", headers=headers)
    with urllib.request.urlopen(request) as response:
        return {layer["digest"]: layer["size"] for layer in json.load(response)["layers"]}


def test_only_an_image_that_passes_the_check_is_pushed(host: str, tmp_path: Path) -> None:
    workspace = WHALES.install(tmp_path)
    WHALES.train(workspace, seed=0)

    failed = push(workspace, write_manifest_without(workspace, LAZY_PACKAGE), host)

    assert (failed.returncode, failed.stdout) == (79, ""), failed.stderr
    assert f"lacks the module {LAZY_PACKAGE}" in failed.stderr and "trainedWith" in failed.stderr
    assert read_json(f"http://{host}/v2/_catalog")["repositories"] == []

    passed = push(workspace, "ensemble.yaml", host)

    assert passed.returncode == 0 and "returns the results of `save`" in passed.stderr, passed.stderr
    assert yaml.safe_load(passed.stdout)["spec"]["placement"]["imageVariant"] == "onnx"
    own_tag, shared_tag = sorted(read_json(f"http://{host}/v2/runtime/tags/list")["tags"])
    layers = read_layers(host, own_tag)
    shared_layers = read_layers(host, shared_tag)
    assert shared_layers.items() < layers.items()
    print(f"{sum(shared_layers.values()):,} of {sum(layers.values()):,} bytes are shared")


def test_container_has_the_restrictions_of_a_pod() -> None:
    script = "id -u; ls /sys/class/net; find /etc /opt /run /tmp /usr /var -type d -writable 2>/dev/null"
    finished = run_in_image(ImageBuilder.BUILDAH, WHALES.base_image, ImagePlatform.AMD64, ["sh", "-c", script])
    assert finished.stdout.split() == ["65532", "lo", "/tmp"], finished.stderr
