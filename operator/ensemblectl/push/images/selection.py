"""Selects the image of a pushed manifest: the cluster's runtime image, an existing one, or a new one."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.manifests.objects import Object
from ensemble_runtime.config import ModelFormat
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.versions.pins import select_required
from ensemblectl.choices import ImageBuilder, ImagePlatform, ImageVariant
from ensemblectl.messages import format_names, note, warn
from ensemblectl.push.cluster_manifest import get_field
from ensemblectl.push.images.builder import provide_image
from ensemblectl.push.images.context import (
    BuildContext,
    merge_needed_versions,
    render_context,
    write_context,
)
from ensemblectl.push.images.needs import (
    Needs,
    collect_needs,
    list_absent_packages,
    list_major_differences,
    list_problems,
)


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
    document: Object, spec: EnsembleSpec, destination: str, options: ImageOptions, *, dry_run: bool
) -> None:
    """Check or build the image, and write it and `requireVersions` into the document of an InferenceEnsemble.

    Raises:
        EnsembleError: The runtime image cannot serve the ensemble, or another one cannot be built.
    """
    needs = collect_needs(spec, destination)
    _require_versions(document, needs)
    image = options.image or spec.placement.image
    if options.build_image is not None:
        context = _render_context(needs, options)
        if dry_run:
            return
        image = provide_image(context, options.build_image, options.platform or ImagePlatform.AMD64, options.builder)
    elif image is not None:
        note(f"{image} is not inspected; its pods compare the versions when they start")
    else:
        _check_runtime_image(needs)
        return
    document["spec"].setdefault("placement", {})["image"] = image
    note("an ensemble with its own image needs the Helm value allowCustomCode, and nodes that can pull the image")


def export_context(spec: EnsembleSpec, destination: str, options: ImageOptions, folder: Path) -> None:
    """Write the build context of an ensemble's image.

    Raises:
        EnsembleError: No image can have the versions of all models, or the folder cannot be used.
    """
    write_context(_render_context(collect_needs(spec, destination), options), folder)
    note(f"wrote the build context to {folder}, and uploaded nothing; build and push it, and then pass --image REF")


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


def _check_runtime_image(needs: Needs) -> None:
    problems = list_problems(needs)
    if problems:
        merge_needed_versions(needs)  # a conflict has another remedy
        raise ModelInvalidError(
            f"the runtime image cannot serve this ensemble ({'; '.join(problems)}); pass --build-image "
            "HOST/REPOSITORY to build one that can, or --image REF to name an existing one"
        )
    absent = set(needs.plugins)
    for model in needs.models.values():
        absent.update(list_absent_packages(model, needs.variant))
    if absent:
        names = format_names(sorted(absent))
        warn(f"the runtime image lacks {names}; if the ensemble imports them, pass --build-image or --image")
    differences = list_major_differences(needs)
    if differences:
        names = format_names(differences)
        warn(f"the runtime image has {names}, with which your code may return other results; pass --build-image")


def _render_context(needs: Needs, options: ImageOptions) -> BuildContext:
    variant = options.variant or needs.variant
    if needs.may_use_gpus and options.variant is None:
        variant = ImageVariant.FULL
        note("members may run on GPUs, so the image includes CUDA; `devices.kinds: [CPU]` can make it much smaller")
    elif needs.may_use_gpus and variant == ImageVariant.ONNX:
        warn("members may be placed on GPUs, which the variant 'onnx' cannot use; set `devices.kinds: [CPU]`")
    if needs.plugins:
        # On an index, the name of a private plug-in may belong to someone else.
        warn(f"plug-ins are installed only if `trainedWith` lists them: {format_names(sorted(needs.plugins))}")
    return render_context(needs, variant, options.base_image)
