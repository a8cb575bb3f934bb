"""Moves the resizing of `init --image any` from the members' graphs into the transform Photo. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.config import Datatype, OutputKind
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec
from ensemble_runtime.config.transforms.photo import (
    PHOTO_INPUT,
    CropRounding,
    Interpolation,
    PhotoOptions,
    Resize,
    find_photo_maps,
    keep_photo_inputs,
    set_reduced_decoding,
)
from ensemble_runtime.config.transforms.spec import derive_signatures
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.outputs.labels import derive_output
from ensemblectl.importing.init.preprocessing.image_graph import ImageGraph
from ensemblectl.importing.init.signature import EnsembleSignature, MemberOverrides
from ensemblectl.importing.init.tasks import OutputTask
from ensemblectl.importing.init.tensors import EnsembleTensor
from ensemblectl.util.choices import Normalization
from ensemblectl.util.manifests.editor import set_transform

_MASK = "mask"


@dataclass(frozen=True)
class _View:
    """The resized and cropped photo that some members take."""

    height: int
    width: int
    channels: int
    resize: Resize


def add_photo_transform(
    signature: EnsembleSignature, graphs: Sequence[ImageGraph]
) -> tuple[EnsembleSignature, tuple[ImageGraph, ...]]:
    """Return a signature with one input for each distinct resizing, and graphs that only normalize.

    Both are returned unchanged if the outputs cannot be mapped back to the photo, as for masks of a center crop.
    """
    views = list(map(_find_view, graphs))
    names = _name_inputs(views)
    images = [
        EnsembleTensor(name, Datatype.UINT8, (view.height, view.width, view.channels)) for view, name in names.items()
    ]
    passed = signature.inputs[1:]
    inputs = (*images, *passed)
    options = _declare_options(names)
    masks = _derive_masks(signature.outputs)
    outputs = (*signature.outputs, *masks)
    try:
        parts = ItemSignature(tuple(map(_to_item_spec, inputs)), tuple(map(_to_item_spec, outputs)))
        photo = PhotoOptions.model_validate(options)
        _check_default_response(photo.derive_signature(parts), parts)
    except ValueError as error:
        signature.decisions.add(
            f"each member resizes the images itself, and its outputs refer to the resized image, because the transform "
            f"Photo does not apply: {str(error).partition(';')[0]}"
        )
        return signature, tuple(graphs)

    mapping = "" if photo.keeps_outputs(parts) else ", and boxes and masks are returned in the photo's pixels"
    signature.decisions.add_detail(f"the transform Photo resizes photos of any size{mapping}")
    for mask in masks:
        signature.decisions.add(
            f"output '{mask.name}': the labels of '{mask.fields['of']}', which is returned only on request"
        )
    overrides = signature.overrides
    if len(names) > 1:
        pairs = zip(overrides, views, strict=True)
        overrides = tuple(_select_image(own, names[view], passed) for own, view in pairs)
    transform: dict[str, object] = {"type": PhotoOptions.type_name}
    if options:
        transform["options"] = options
    with_photos = replace(signature, inputs=inputs, outputs=outputs, overrides=overrides, transforms=(transform,))
    return with_photos, tuple(replace(graph, resizes=False, image_channels=graph.channels) for graph in graphs)


def _select_image(overrides: MemberOverrides, image: str, passed: Sequence[EnsembleTensor]) -> MemberOverrides:
    """Return the overrides of a member that takes one of several images, beside its other inputs."""
    taken = overrides.columns or [tensor.name for tensor in passed]
    return replace(overrides, columns=(image, *(name for name in taken if name != PHOTO_INPUT)))


def shrinks_photos(spec: EnsembleSpec) -> bool:
    """Return whether the transform Photo resizes for all inputs, so that reduced decoding would save time."""
    if not spec.transforms or spec.transforms[0].type != PhotoOptions.type_name:
        return False
    return all(image.fixed for image in keep_photo_inputs(derive_signatures(spec)[1]).inputs)


def enable_reduced_decoding(text: str, spec: EnsembleSpec) -> str:
    """Return the text of a manifest that `shrinks_photos`, with reduced decoding turned on."""
    photo, *_ = set_reduced_decoding(spec.transforms or (), is_enabled=True)
    entry = {"type": photo.type, "options": photo.options}
    return set_transform(
        text, entry, after=photo.type, comment="reduced decoding is faster, and changes the results slightly"
    )


def _find_view(graph: ImageGraph) -> _View:
    published = graph.trained_with
    if isinstance(published, Normalization):
        return _View(graph.height, graph.width, graph.channels, Resize())
    usual_filter = Interpolation.BICUBIC if published.cubic else Interpolation.BILINEAR
    resize = Resize(interpolation=Interpolation(published.other_filter or usual_filter))
    size = published.resized if published.shortest is None else (published.shortest,)
    if size is not None:
        rounding = CropRounding.HALF_TO_EVEN if published.halves_to_even else CropRounding.DOWN
        resize = resize.model_copy(update={"size": size, "crop_rounding": rounding})
    return _View(graph.height, graph.width, graph.channels, resize)


def _name_inputs(views: Sequence[_View]) -> dict[_View, str]:
    distinct = dict.fromkeys(views)
    if len(distinct) == 1:
        return {views[0]: PHOTO_INPUT}
    names = {}
    counts: Counter[str] = Counter()
    for view in distinct:
        name = f"{PHOTO_INPUT}_{view.height}x{view.width}"
        counts[name] += 1
        names[view] = name if counts[name] == 1 else f"{name}_{counts[name]}"
    return names


def _derive_masks(outputs: Sequence[EnsembleTensor]) -> list[EnsembleTensor]:
    """Return a label mask for each segmentation that has only probabilities, which are large at a photo's size."""
    names = {tensor.name for tensor in outputs}
    labeled = {tensor.fields.get("of") for tensor in outputs if tensor.fields.get("kind") is OutputKind.LABEL}
    masks = []
    for tensor in outputs:
        spec = _to_item_spec(tensor)
        has_classes = spec.kind is OutputKind.SEGMENTATION and spec.has_probabilities and not spec.has_sigmoid
        if has_classes and tensor.name not in labeled:
            name = f"{tensor.name}_{_MASK}" if _MASK in names else _MASK
            names.add(name)
            masks.append(derive_output(name, OutputTask(OutputKind.LABEL, "--image any"), tensor, Decisions()))
    return masks


def _declare_options(names: Mapping[_View, str]) -> dict[str, object]:
    entries = []
    for view, name in names.items():
        entry = view.resize.model_dump(mode="json", by_alias=True, exclude_defaults=True)
        if entry:
            entries.append({"input": name, **entry} if len(names) > 1 else entry)
    return {"resize": tuple(entries)} if entries else {}


def _to_item_spec(tensor: EnsembleTensor) -> ItemSpec:
    return ItemSpec.model_validate(
        {"name": tensor.name, "datatype": tensor.datatype, "shape": tensor.shape, **tensor.fields}
    )


def _check_default_response(items: ItemSignature, parts: ItemSignature) -> None:
    """Raise a `ValueError` if each response would hold many floats for each pixel of a photo."""
    for name, axes in find_photo_maps(parts).items():
        spec = next(spec for spec in items.outputs if spec.name == name)
        channels = math.prod(size for axis, size in enumerate(spec.shape) if axis not in axes)
        if channels != 1 and spec.datatype.fractions and not spec.on_request:
            raise ValueError(f"output '{name}' has no label mask, and would be too large at the size of a photo")
