"""Renders the build context of an image with the versions of training.

The context holds a copy of the installed project, which is on no package index. Packages are resolved during the
build, for the image's platform. Rendering therefore needs no network, and equal inputs give equal bytes.
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Iterable, Mapping
from importlib import metadata
from pathlib import Path

import ensemble_operator
import ensemble_runtime
import ensemblectl
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.util.filesystems import StorageError, storage_errors
from ensemble_runtime.util.installation import list_requirements
from ensemble_runtime.versions.installed import read_installed_versions
from ensemble_runtime.versions.pins import PYTHON, make_pins, parse_release, select_required, to_versions
from ensemblectl.local.training.environment import read_project_files
from ensemblectl.local.training.requirements import PROJECT, TrainingVersions, merge_versions, parse_name
from ensemblectl.messages import format_names, note, warn
from ensemblectl.push.images.needs import IMAGE_PYTHON, Needs, read_data_file, read_image_versions

BuildContext = Mapping[str, bytes]
"""The content of each file, by its relative path."""

COMMON_EXTRAS = ("azure", "cli-core", "data", "gcs", "grpc", "openvino", "otel", "s3", "tokenizers", "trees")
"""Those of the runtime images, and `gcs`. A change of the store or of `serving` then needs no other image."""
_VARIANT_EXTRAS = {"onnx": ("runtime",), "full": ("gpu", "torch-extras"), "cuda12": ("gpu-cuda12", "torch-extras")}
_EXTRAS_WITHOUT_WHEELS = {"nnunet"}
_SCRIPT = """\
#!/opt/ensembles/bin/python
from {module} import {function}

if __name__ == "__main__":
    raise SystemExit({function}())
"""


def render_context(needs: Needs, variant: str, base_image: str | None) -> BuildContext:
    """Return the context of an image like the runtime image `variant`, and report its versions.

    Raises:
        ModelInvalidError: No image can have the versions of all models.
    """
    versions = merge_needed_versions(needs)
    image_versions = read_image_versions(variant)
    python = _choose_python(needs, versions, image_versions)
    trained = versions.preferred | versions.required
    note(f"the image is of the variant '{variant}', with {', '.join(make_pins(trained | {PYTHON: python}))}")
    if versions.untrusted:
        warn(f"not installing {format_names(sorted(versions.untrusted))}, which need the opt-in for pickles")

    dockerfile = read_data_file("Dockerfile")
    dockerfile = dockerfile.replace("{base}", base_image or f"docker.io/library/python:{python}-slim-bookworm")
    dockerfile = dockerfile.replace("{python}", python)
    dockerfile = dockerfile.replace(
        " {wheels}", "" if needs.extras & _EXTRAS_WITHOUT_WHEELS else " --only-binary :all:"
    )
    return {
        "Dockerfile": dockerfile.encode(),
        "with-mirrors.sh": read_data_file("with-mirrors.sh").encode(),
        "requirements.in": _join_lines(_list_image_requirements(needs, variant, versions)),
        "preferred.txt": _join_lines(versions.format_pins(image_versions | trained)),
        "trained.txt": _join_lines(versions.format_pins(trained)),
        **{f"project/{name}": content for name, content in _read_project().items()},
    }


def merge_needed_versions(needs: Needs) -> TrainingVersions:
    """Return the versions of an image that suits all models.

    Raises:
        ModelInvalidError: There are none.
    """
    versions = merge_versions(needs.models.values(), origin="push")
    for model in needs.models.values():
        missing = set(select_required(model.pins)) - set(make_pins(versions.required))
        if missing:
            raise ModelInvalidError(
                f"{model.name}: needs {format_names(sorted(missing))}, and a package can run code; if you trust the "
                "model, set `allowPickle: true`"
            )
    return versions


def _choose_python(needs: Needs, versions: TrainingVersions, image_versions: Mapping[str, str]) -> str:
    if PYTHON in versions.required:
        return versions.required[PYTHON]
    recorded = [to_versions(model.pins).get(PYTHON) for model in needs.models.values()]
    if any(recorded):
        return max([IMAGE_PYTHON, *filter(None, recorded)], key=parse_release)
    for name, version in versions.required.items():
        # A library that is newer than the runtime image's may have dropped that image's Python.
        if parse_release(version) > parse_release(image_versions.get(name, version)):
            return read_installed_versions()[PYTHON]
    return IMAGE_PYTHON


def _list_image_requirements(needs: Needs, variant: str, versions: TrainingVersions) -> list[str]:
    requirements = [line for line in metadata.requires(PROJECT) or () if "extra ==" not in line]
    requirements += list_requirements([*COMMON_EXTRAS, *_VARIANT_EXTRAS[variant], *needs.extras])
    # The builds of ONNX Runtime overwrite each other, so only the variant selects one.
    requirements += [name for name in versions.preferred if name not in ("onnxruntime", "onnxruntime-gpu")]
    unpinned = [line for line in requirements if parse_name(line) not in versions.required]
    return [*unpinned, *versions.list_limits(), *versions.format_pins(versions.required)]


def _join_lines(lines: Iterable[str]) -> bytes:
    return "".join(f"{line}\n" for line in sorted(set(lines))).encode()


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
            shutil.rmtree(folder / "project", ignore_errors=True)
        elif any(folder.iterdir()):
            raise StorageError(f"--build-context: {folder} has other files; name a new or empty folder")
        for name, content in context.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(content)
