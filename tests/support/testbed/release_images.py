"""Images of an earlier release: its wheel as one more layer on the current libraries. This needs no build."""

from __future__ import annotations

import hashlib
import io
import json
import shutil
import subprocess
import tarfile
import tempfile
from importlib.metadata import version
from pathlib import Path

from support.testbed.pythons import IMAGE_PYTHON, provide_standalone_python


def replace_project(base: Path, wheel: Path, name: str, target: Path, python: str = IMAGE_PYTHON) -> None:
    """Write a copy of a project image's archive, under another name, in which a wheel replaces the project."""
    with tarfile.open(base) as archive:
        (manifest,) = json.load(archive.extractfile("manifest.json"))
        config = json.load(archive.extractfile(manifest["Config"]))
    layer = _build_layer(wheel, python)
    config["rootfs"]["diff_ids"].append(f"sha256:{hashlib.sha256(layer).hexdigest()}")
    config["history"].append({"created_by": wheel.name})
    manifest = {"Config": "release.json", "RepoTags": [name], "Layers": [*manifest["Layers"], "release.tar"]}

    shutil.copy(base, target)
    with tarfile.open(target, "a") as archive:
        _add_file(archive, "release.tar", layer)
        _add_file(archive, "release.json", json.dumps(config).encode())
        _add_file(archive, "manifest.json", json.dumps([manifest]).encode())  # the last entry of a name counts


def _build_layer(wheel: Path, python: str) -> bytes:
    packages = f"opt/ensembles/lib/python{python}/site-packages"
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as layer, tempfile.TemporaryDirectory() as folder:
        shutil.unpack_archive(wheel, folder, "zip")
        options = ["-q", "--invalidation-mode", "unchecked-hash"]
        subprocess.run([provide_standalone_python(python), "-m", "compileall", *options, folder], check=True)
        # Whiteouts hide the current release.
        _add_file(layer, f"{packages}/.wh.ensemblectl-{version('ensemblectl')}.dist-info", b"")
        for package in ("ensemble_operator", "ensemble_runtime", "ensemblectl"):
            _add_file(layer, f"{packages}/{package}/.wh..wh..opq", b"")
        for path in Path(folder).iterdir():
            layer.add(path, f"{packages}/{path.name}")
    return content.getvalue()


def _add_file(archive: tarfile.TarFile, name: str, content: bytes) -> None:
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    archive.addfile(entry, io.BytesIO(content))
