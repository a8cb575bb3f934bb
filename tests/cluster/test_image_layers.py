"""A second build of the test images reuses the layers of the first."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from support.testbed import images

STAGES = "FROM scratch AS build\nCOPY a /a\nCOPY a /b\nFROM scratch\nCOPY --from=build /b /c\n"


@pytest.mark.skipif(shutil.which("buildah") is None, reason="apt-get install buildah")
def test_layers_of_every_stage_are_kept_until_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = {"driver": "vfs", "runroot": str(tmp_path / "run"), "graphroot": str(tmp_path / "root")}
    conf = tmp_path / "storage.conf"
    conf.write_text("[storage]\n" + "".join(f'{key} = "{value}"\n' for key, value in storage.items()))
    monkeypatch.setenv("CONTAINERS_STORAGE_CONF", str(conf))
    monkeypatch.setattr(images, "REPOSITORY", tmp_path / "sources")
    (tmp_path / "sources").mkdir()
    (tmp_path / "sources" / "Dockerfile").write_text(STAGES)

    def built(content: str) -> set[str]:
        (tmp_path / "sources" / "a").write_text(content)
        images._build(images.Image("localhost/trial:1", "Dockerfile"))
        images._prune()
        command = ["buildah", "images", "--all", "--quiet", "--no-trunc"]
        return set(subprocess.run(command, capture_output=True, text=True, check=True).stdout.split())

    first = built("one")
    assert first and built("one") == first
    second = built("two")
    assert len(second) == len(first) and not first & second
