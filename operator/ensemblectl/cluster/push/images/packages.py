"""Decides the packages of an own image, and renders the lists that `data/install.sh` reads."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from importlib import metadata

from ensemble_runtime.config.pins import (
    PYTHON,
    XGBOOST,
    make_pins,
    parse_release,
    select_required,
    split_pin,
    to_versions,
)
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.util.installation import list_requirements
from ensemblectl.cluster.push.images.needs import TORCH, Needs, is_chosen_by_variant, read_image_versions
from ensemblectl.running.local.training.requirements import (
    OLDEST_VERSIONS,
    PROJECT,
    TrainingVersions,
    merge_versions,
    parse_name,
    substitute_cpu_build,
)
from ensemblectl.util.messages import format_names, note, warn

COMMON_EXTRAS = ("azure", "cli-core", "data", "gcs", "grpc", "openvino", "otel", "s3", "tokenizers", "trees")
"""Those of the runtime images, and `gcs`. A change of the store or of `serving` then needs no other image."""
_VARIANT_EXTRAS = {"onnx": ("runtime",), "full": ("gpu", "torch-extras"), "cuda12": ("gpu-cuda12", "torch-extras")}
_VARIANT_CONFLICTS = {
    "onnx": ("onnxruntime-gpu",),
    "full": ("onnxruntime", "nvidia-nccl-cu12"),
    "cuda12": ("onnxruntime", "nvidia-nccl-cu13"),
}
"""Packages that others may require, but that would overwrite files of the variant's own."""
_LAST_RELEASES_FOR_OLDEST_PYTHON = {"numpy": (2, 4), "scikit-learn": (1, 9), "scipy": (1, 17), XGBOOST: (3, 2)}
_OPENCV_BUILDS = ("opencv-contrib-python", "opencv-contrib-python-headless", "opencv-python", "opencv-python-headless")


def merge_needed_versions(needs: Needs) -> TrainingVersions:
    """Return the versions that suit all models.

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


def choose_versions(needs: Needs, variant: str) -> TrainingVersions:
    """Return the versions of an own image, Python's among them, and report each pin that it does not get.

    Raises:
        ModelInvalidError: No image can have the versions of all models, or a pin is not from an index.
    """
    versions = merge_needed_versions(needs)
    versions.required[PYTHON] = _choose_python(needs, versions, variant)
    _reject_local_packages(versions.preferred.keys() - needs.wheels.keys())

    # The packages that the runtime needs too stay preferences, because it may not work with a notebook's versions.
    used_by_runtime = read_image_versions("onnx")
    for name in to_versions(needs.code_pins).keys() - used_by_runtime.keys():
        if name in versions.preferred:
            versions.required[name] = versions.preferred.pop(name)
    if needs.torch is not None:
        versions.preferred.pop(TORCH, None)
        versions.required[TORCH] = needs.torch
        versions.untrusted.discard(f"{TORCH}=={needs.torch}")

    for packages in (versions.required, versions.preferred):
        for name in list(packages):
            if name in needs.wheels or is_chosen_by_variant(name):
                del packages[name]
    _report_replaced_pins(needs, versions)
    _use_headless_opencv(versions)
    return versions


def _choose_python(needs: Needs, versions: TrainingVersions, variant: str) -> str:
    if PYTHON in versions.required:
        return versions.required[PYTHON]
    oldest_python = OLDEST_VERSIONS[PYTHON]
    recorded = [to_versions(model.pins).get(PYTHON) for model in needs.models.values()]
    if any(recorded):
        return max([oldest_python, *filter(None, recorded)], key=parse_release)

    image_versions = read_image_versions(variant)
    python = image_versions[PYTHON]
    for name, version in (versions.preferred | versions.required).items():
        release = parse_release(version)
        if release[:2] > _LAST_RELEASES_FOR_OLDEST_PYTHON.get(name, release):
            return image_versions[PYTHON]
        # A library that is older than the runtime image's may have no wheel for that image's Python.
        if release < parse_release(image_versions.get(name, version)):
            python = oldest_python
    return python


def _reject_local_packages(names: set[str]) -> None:
    """Reject the pins of private packages, whose wheels are not beside the model."""
    public_names = {*read_image_versions("full"), *_OPENCV_BUILDS, "torchaudio"}
    local_names = sorted(filter(_is_installed_from_url, names - public_names))
    if local_names:
        raise ModelInvalidError(
            f"trainedWith: got {format_names(local_names)}, installed here from a path or a URL, and on an index the "
            "name may belong to someone else; run `save` again, or put the wheel into packages/ beside the model"
        )


def _is_installed_from_url(name: str) -> bool:
    try:
        distribution = metadata.distribution(name)
    except metadata.PackageNotFoundError:
        return False
    # A conda package records the folder in which it was built.
    is_from_conda = (distribution.read_text("INSTALLER") or "").strip() == "conda"
    return distribution.read_text("direct_url.json") is not None and not is_from_conda


def _report_replaced_pins(needs: Needs, versions: TrainingVersions) -> None:
    if versions.untrusted:
        warn(f"not installing {format_names(sorted(versions.untrusted))}, which need the opt-in for pickles")
    chosen = versions.preferred | versions.required
    pins = {pin for model in needs.models.values() for pin in model.pins}
    for name, version in map(split_pin, sorted(pins - versions.untrusted)):
        if is_chosen_by_variant(name):
            note(f"ignoring {name}=={version}: the image has the build that suits its torch and CUDA")
        elif chosen.get(name, version) != version:
            warn(f"the image gets {name} {chosen[name]} instead of {version}, because all members share one version")


def _use_headless_opencv(versions: TrainingVersions) -> None:
    builds: dict[str, str] = {}
    for packages in (versions.preferred, versions.required):
        builds |= {name: packages.pop(name) for name in _OPENCV_BUILDS if name in packages}
    if not builds:
        return
    # The contrib builds contain the modules of the others.
    chosen = max(builds, key=lambda name: ("contrib" in name, parse_release(builds[name])))
    headless = chosen.removesuffix("-headless") + "-headless"
    versions.required[headless] = builds[chosen]
    if list(builds) != [headless]:
        note(f"{headless}=={builds[chosen]}, which needs no libGL, replaces {', '.join(make_pins(builds))}")


def render_lists(
    versions: TrainingVersions,
    variant: str,
    extras: Collection[str] = (),
    wheels: Collection[str] = (),
    *,
    may_build: bool = False,
) -> dict[str, bytes]:
    """Return the input files of `install.sh` by name.

    Args:
        wheels: Paths in the build context. They also satisfy other packages that require their names.
        may_build: Whether packages without wheels are built, which runs their code.
    """
    trained = versions.preferred | versions.required
    image_versions = read_image_versions(variant)
    # The runtime's own packages get another version instead of a build that takes an hour.
    only_binary = [split_pin(pin)[0] for pin in versions.format_pins(image_versions)] if may_build else [":all:"]
    return {
        "requirements.in": _join_lines([*_list_requirements(versions, variant, extras), *wheels]),
        "preferred.txt": _join_lines(versions.format_pins(image_versions | trained)),
        "trained.txt": _join_lines(versions.format_pins(trained)),
        "excluded.txt": _join_lines(_list_conflicts(versions, variant)),
        "only-binary.txt": _join_lines(only_binary),
    }


def _list_requirements(versions: TrainingVersions, variant: str, extras: Collection[str]) -> list[str]:
    requirements = [line for line in metadata.requires(PROJECT) or () if "extra ==" not in line]
    requirements += list_requirements([*COMMON_EXTRAS, *_VARIANT_EXTRAS[variant], *extras])
    requirements += versions.preferred
    if TORCH in versions.required:  # it decides the version of torchvision
        requirements = [re.sub(r"^torchvision>.*", "torchvision", line) for line in requirements]
    unpinned = [substitute_cpu_build(line) for line in requirements if parse_name(line) not in versions.required]
    return [*unpinned, *versions.list_limits(), *versions.format_pins(versions.required)]


def _list_conflicts(versions: TrainingVersions, variant: str) -> list[str]:
    # The project is copied into the image. On an index, its name may belong to someone else.
    conflicts = [PROJECT, *_VARIANT_CONFLICTS[variant]]
    conflicts.append(XGBOOST if versions.has_cpu_xgboost else "xgboost-cpu")
    if not versions.required.keys().isdisjoint(_OPENCV_BUILDS):
        conflicts += set(_OPENCV_BUILDS) - versions.required.keys()
    return conflicts


def _join_lines(lines: Iterable[str]) -> bytes:
    return "".join(f"{line}\n" for line in sorted(set(lines))).encode()
