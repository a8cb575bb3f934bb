"""Selects the image of a pushed manifest: the cluster's runtime image, an existing one, or a new one.

Models may need the library versions of their training. Each variant of the runtime image has at most one version of
torch and of CUDA, so the pins also decide the variant.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from ensemble_operator.api.contradiction import Path as FieldPath
from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.manifests.objects import Object
from ensemble_runtime.config import ModelFormat
from ensemble_runtime.config.pins import make_pins, normalize_name, parse_release, select_required
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.cluster.push.cluster_manifest import get_field
from ensemblectl.cluster.push.files import Bundle
from ensemblectl.cluster.push.images.builder import provide_image
from ensemblectl.cluster.push.images.check import ImageCheck
from ensemblectl.cluster.push.images.context import render_context, write_context
from ensemblectl.cluster.push.images.needs import (
    TORCH,
    Needs,
    collect_needs,
    list_absent_packages,
    list_differences,
    list_problems,
    read_image_versions,
)
from ensemblectl.cluster.push.images.packages import choose_versions, merge_needed_versions
from ensemblectl.running.local.training.requirements import TrainingVersions
from ensemblectl.util.choices import ImageBuilder, ImagePlatform, ImageVariant
from ensemblectl.util.messages import format_names, note, warn

_FIRST_TORCH_FOR_CUDA_13 = (2, 11)
"""PyPI has one build of each release of torch for Linux."""


@dataclass(frozen=True)
class ImageOptions:
    """The options of `ensemblectl push` with the same names."""

    image: str | None = None
    build_image: str | None = None
    build_context: Path | None = None
    builder: ImageBuilder | None = None
    base_image: str | None = None
    platform: ImagePlatform | None = None
    variant: ImageVariant | None = None


def pin_environment(
    document: Object,
    spec: EnsembleSpec,
    destination: str,
    options: ImageOptions,
    bundles: Mapping[FieldPath, Bundle],
    *,
    dry_run: bool,
) -> None:
    """Check or build the image, and write it, its variant and `requireVersions` into an ensemble's document.

    Raises:
        EnsembleError: The runtime image cannot serve the ensemble, or another one cannot be built or fails its check.
    """
    needs = collect_needs(spec, destination)
    _require_versions(document, needs)
    image = options.image or spec.placement.image
    variant = _get_requested_variant(spec, options)
    if options.build_image is not None:
        variant, versions = _plan_image(needs, variant)
        if dry_run:
            return
        context = render_context(needs, versions, variant, options.base_image)
        platform = options.platform or ImagePlatform.AMD64
        check = ImageCheck(document, bundles, versions.preferred | versions.required, platform)
        image = provide_image(context, options.build_image, platform, options.builder, check.run)
    elif image is not None:
        note(f"{image} is not inspected; its pods compare the versions when they start")
        if variant is None and needs.may_use_gpus:
            note("pass --variant with --image, so that the operator skips GPUs that the image's CUDA does not support")
    else:
        variant = variant or _select_chart_variant(needs)
        _check_runtime_image(needs, variant or needs.variant)
        if variant is not None:
            note(f"the pods run the chart's image '{variant}', and use only GPUs that it supports")

    if image is not None:
        document["spec"].setdefault("placement", {})["image"] = image
        note("an own image needs the Helm value customCodeNamespaces or allowCustomCode, and nodes that can pull it")
    if variant is not None:
        document["spec"].setdefault("placement", {})["imageVariant"] = variant


def _get_requested_variant(spec: EnsembleSpec, options: ImageOptions) -> str | None:
    return options.variant.value if options.variant else spec.placement.image_variant


def export_context(spec: EnsembleSpec, destination: str, options: ImageOptions, folder: Path) -> None:
    """Write the build context of an ensemble's image.

    Raises:
        EnsembleError: No image can have the versions of all models, or the folder cannot be used.
    """
    needs = collect_needs(spec, destination)
    variant, versions = _plan_image(needs, _get_requested_variant(spec, options))
    write_context(render_context(needs, versions, variant, options.base_image), folder)
    next_step = f"build and push it, and then pass --image REF --variant {variant}"
    note(f"wrote the build context to {folder}, and uploaded nothing; {next_step}")


def _require_versions(document: Object, needs: Needs) -> None:
    for field, source in needs.sources.items():
        pins = needs.models[field].pins
        is_unread = source.format == ModelFormat.SKLEARN and not source.uri.startswith("file://") and not pins
        if is_unread:
            note(
                f"{needs.models[field].name} is remote and has no `trainedWith`, so only its pods compare the versions"
            )
        if field[-1] == "model" and (is_unread or select_required(pins)):
            get_field(document, field).setdefault("requireVersions", True)


def _check_runtime_image(needs: Needs, variant: str) -> None:
    problems = list_problems(needs, variant)
    if problems:
        merge_needed_versions(needs)  # a conflict has another remedy
        raise ModelInvalidError(
            f"the runtime image cannot serve this ensemble ({'; '.join(problems)}); pass --build-image "
            "HOST/REPOSITORY to build one that can, or --image REF to name an existing one"
        )
    absent = set(needs.plugins)
    for model in needs.models.values():
        absent.update(list_absent_packages(model, variant))
    if absent:
        names = format_names(sorted(absent))
        warn(f"the runtime image lacks {names}; if the ensemble imports them, pass --build-image or --image")
    differences = list_differences(needs, variant, are_major=True)
    if differences:
        names = format_names(differences)
        warn(f"the runtime image has {names}, with which your code may return other results; pass --build-image")
    differences = list_differences(needs, variant, are_major=False)
    if differences:
        note(f"the runtime image has {', '.join(differences)}")


def _plan_image(needs: Needs, requested_variant: str | None) -> tuple[str, TrainingVersions]:
    """Return the variant and the versions of an own image, and report them."""
    variant = _select_built_variant(needs, requested_variant)
    if needs.may_use_gpus and requested_variant is None:
        note("members may run on GPUs, so the image includes CUDA; `--variant onnx` can make it much smaller")
    elif needs.may_use_gpus and variant == ImageVariant.ONNX:
        note("the variant 'onnx' cannot use GPUs, so the operator places all members on CPUs")
    plugins = [name for name in sorted(needs.plugins) if normalize_name(name) not in needs.wheels]
    if plugins:
        # On an index, the name of a private plug-in may belong to someone else.
        warn(f"plug-ins are installed only if `trainedWith` lists them: {format_names(plugins)}")
    elif not list_problems(needs, _select_chart_variant(needs) or needs.variant):
        note("an image of the chart has the required packages too, and unlike this one gets the cluster's upgrades")

    versions = choose_versions(needs, variant)
    packages = [*make_pins(versions.preferred | versions.required), *(path.name for path in needs.wheels.values())]
    note(f"the image is of the variant '{variant}', with {', '.join(packages)}")
    return variant, versions


def _find_torch_variant(version: str) -> str:
    """Return the variant with the CUDA of a release of torch."""
    return "full" if parse_release(version) >= _FIRST_TORCH_FOR_CUDA_13 else "cuda12"


def _select_chart_variant(needs: Needs) -> str | None:
    """Return the chart's image that the pins call for, or None to leave the choice to the operator."""
    if needs.torch is None:
        needs_more_packages = list_problems(needs, needs.variant) and not list_problems(needs, "full")
        return "full" if needs_more_packages else None
    variant = _find_torch_variant(needs.torch)
    is_same_release = parse_release(read_image_versions(variant)[TORCH])[:2] == parse_release(needs.torch)[:2]
    return variant if is_same_release else None


def _select_built_variant(needs: Needs, requested: str | None) -> str:
    """Return the variant of an own image.

    Raises:
        ModelInvalidError: The requested variant has another CUDA than the pinned torch.
    """
    is_onnx_enough = needs.variant == "onnx" and not needs.may_use_gpus
    if requested == "onnx" or (requested is None and is_onnx_enough):
        return "onnx"
    if needs.torch is None:
        return requested or "full"
    variant = _find_torch_variant(needs.torch)
    if requested not in (None, variant):
        raise ModelInvalidError(
            f"--variant: got '{requested}', expected '{variant}', which has the CUDA of torch {needs.torch}; remove "
            "the option and `placement.imageVariant`, or save the ensemble with another torch"
        )
    return variant
