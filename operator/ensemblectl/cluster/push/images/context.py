"""Renders the build context of an image with the versions of training.

The context holds a copy of the installed project, which is on no package index. Packages are resolved during the
build, for the image's platform. Rendering therefore needs no network, and equal inputs give equal bytes.
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path

import ensemble_operator
import ensemble_runtime
import ensemblectl
from ensemble_runtime.config.pins import PYTHON
from ensemble_runtime.util.filesystems import StorageError, storage_errors
from ensemblectl.cluster.push.images.needs import TORCH, Needs, read_data_file
from ensemblectl.cluster.push.images.packages import render_lists
from ensemblectl.running.local.training.environment import read_project_files
from ensemblectl.running.local.training.requirements import PROJECT, TrainingVersions
from ensemblectl.running.local.training.wheels import PACKAGES

BuildContext = Mapping[str, bytes]
"""The content of each file, by its relative path."""

_SHARED_FOLDER = "shared"
_END_OF_SHARED_STEPS = b"# The layers above"
_EXTRAS_WITHOUT_WHEELS = {"nnunet"}
_SCRIPT = """\
#!/opt/ensembles/bin/python
from {module} import {function}

if __name__ == "__main__":
    raise SystemExit({function}())
"""


def render_context(needs: Needs, versions: TrainingVersions, variant: str, base_image: str | None) -> BuildContext:
    """Return the context of an image like the runtime image `variant`, with the result of `choose_versions`."""
    wheels = {}
    for path in needs.wheels.values():
        with storage_errors(str(path)):
            wheels[f"{PACKAGES}/{path.name}"] = path.read_bytes()
    has_code = any(source.allow_code for source in needs.sources.values())
    may_build = has_code or bool(needs.extras & _EXTRAS_WITHOUT_WHEELS)
    lists = render_lists(versions, variant, needs.extras, [f"./{name}" for name in wheels], may_build=may_build)

    python = versions.required[PYTHON]
    dockerfile = read_data_file("Dockerfile").format(
        base=base_image or f"docker.io/library/python:{python}-slim-bookworm",
        python=python,
        lists=" ".join(lists),
        packages=f"COPY {PACKAGES} /src/{PACKAGES}\n" if wheels else "",
    )
    return {
        "Dockerfile": dockerfile.encode(),
        **lists,
        **wheels,
        **{f"{_SHARED_FOLDER}/{name}": content for name, content in _render_shared_files(needs, variant).items()},
        **{f"project/{name}": content for name, content in _read_project().items()},
    }


def _render_shared_files(needs: Needs, variant: str) -> dict[str, bytes]:
    """Return the inputs of the large layer, which depend on no pin but that of torch."""
    versions = TrainingVersions(required={TORCH: needs.torch} if needs.torch else {})
    scripts = {name: read_data_file(name).encode() for name in ("install.sh", "with-mirrors.sh")}
    return render_lists(versions, variant) | scripts


def extract_shared_context(context: BuildContext) -> BuildContext:
    """Return the context of an image with only the layers that ensembles share."""
    shared_steps, _, _ = context["Dockerfile"].partition(_END_OF_SHARED_STEPS)
    files = {name: content for name, content in context.items() if name.startswith(f"{_SHARED_FOLDER}/")}
    return {"Dockerfile": shared_steps, **files}


def rebase_context(context: BuildContext, shared_image: str) -> BuildContext:
    """Return a context that adds the remaining layers to such an image."""
    _, comment, own_steps = context["Dockerfile"].partition(_END_OF_SHARED_STEPS)
    return {**context, "Dockerfile": f"FROM {shared_image}\n".encode() + comment + own_steps}


def _read_project() -> dict[str, bytes]:
    """Return the installed packages, their metadata and their commands. Scoring Jobs need all three packages."""
    files = {}
    for package in (ensemble_operator, ensemble_runtime, ensemblectl):
        root = Path(package.__path__[0])
        for path in root.rglob("*"):
            relative = path.relative_to(root.parent)
            is_local_state = any(part.startswith((".", "__pycache__")) for part in relative.parts)
            if path.is_file() and not is_local_state:
                files[relative.as_posix()] = path.read_bytes()
    for name, text in read_project_files().items():
        files[f"{PROJECT}-{ensemble_runtime.__version__}.dist-info/{name}"] = text.encode()
    for entry in metadata.distribution(PROJECT).entry_points.select(group="console_scripts"):
        files[f"scripts/{entry.name}"] = _SCRIPT.format(module=entry.module, function=entry.attr).encode()
    return files


def hash_context(context: BuildContext, platform: str) -> str:
    """Hash the inputs of a build into 24 hexadecimal digits."""
    digest = hashlib.sha256(platform.encode())
    for name, content in sorted(context.items()):
        digest.update(f"\0{name}\0{len(content)}\0".encode() + content)
    return digest.hexdigest()[:24]


def write_context(context: BuildContext, folder: Path) -> None:
    """Write a context into a new or empty folder, or replace an earlier context.

    Raises:
        StorageError: The folder has other content, or is not writable.
    """
    header = context["Dockerfile"].splitlines()[0]
    dockerfile = folder / "Dockerfile"
    with storage_errors(str(folder)):
        folder.mkdir(parents=True, exist_ok=True)
        if dockerfile.is_file() and dockerfile.read_bytes().startswith(header):
            for name in ("project", PACKAGES):
                shutil.rmtree(folder / name, ignore_errors=True)
        elif any(folder.iterdir()):
            raise StorageError(f"--build-context: {folder} has other files; name a new or empty folder")
        for name, content in context.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(content)
