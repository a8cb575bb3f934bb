"""Infers the signature for `init --image`, and chooses each member's preprocessing graph. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.model_description import ImagePreprocessing, TensorSignature
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import NO_HINTS, Hints, InspectedModel
from ensemblectl.importing.init.preprocessing.image_graph import ImageGraph
from ensemblectl.importing.init.preprocessing.photos import add_photo_transform
from ensemblectl.importing.init.signature import EnsembleSignature, MemberOverrides, infer_precision, infer_signature
from ensemblectl.util.choices import Normalization

_GRAPH_OUTPUT = "pixels"
_REMEDY = "write a `prepare` graph, or pass --normalize if a bilinear resize of the whole image will do"


def infer_image_signature(
    models: Sequence[InspectedModel], size: int, normalize: Normalization | None, hints: Hints = NO_HINTS
) -> tuple[EnsembleSignature, tuple[ImageGraph, ...]]:
    """Infer the signature of an image ensemble, and the preprocessing graph of each model.

    Args:
        size: Height and width of the input images; -1 accepts photos of any size.
        normalize: Normalization for all models; by default each model's published one.
        hints: The options that override the evidence.

    Raises:
        ModelInvalidError: A model does not accept images, its preprocessing is unknown, or the models are incompatible.
    """
    graphs = tuple(_choose_model_graph(model, size, normalize) for model in models)
    # Only for RGB input does the runtime limit the memory of very narrow images of any size.
    is_gray = size != -1 and all(graph.channels == 1 for graph in graphs)
    channels = 1 if is_gray else 3
    graphs = tuple(replace(graph, image_channels=channels) for graph in graphs)
    pixels = TensorSignature(name="image", datatype=Datatype.UINT8, shape=(-1, size, size, channels))
    with_pixels = [model.with_input(pixels, _list_passed_inputs(model)) for model in models]
    # A table of paths serves only to verify the manifest.
    inferred = infer_signature(with_pixels, replace(hints, table={}))
    comment = "any size up to maxLength" if size == -1 else "shape [-1, -1, 3] accepts any size"
    image = replace(
        inferred.inputs[0], comment="grayscale from 0 to 255" if is_gray else f"RGB from 0 to 255; {comment}"
    )
    overrides = tuple(map(_complete_overrides, inferred.overrides, models))
    signature = replace(inferred, inputs=(image, *inferred.inputs[1:]), overrides=overrides)
    if size == -1:
        signature, graphs = add_photo_transform(signature, graphs)
    for model, graph in zip(models, graphs, strict=True):
        _check_against_published(model, graph, signature.decisions)
    return signature, graphs


def _complete_overrides(overrides: MemberOverrides, model: InspectedModel) -> MemberOverrides:
    """Add what depends on the model's own image input, which the inference did not see."""
    inputs = dict(overrides.inputs)
    if len(model.inputs) > 1:
        inputs[_GRAPH_OUTPUT] = str(_find_image_input(model).name)
    return replace(overrides, inputs=inputs, precision=infer_precision(model))


def _find_image_input(model: InspectedModel) -> TensorSignature:
    """Return the input that takes the image.

    Raises:
        ModelInvalidError: No input takes RGB or grayscale images, or several do.
    """
    images = []
    for tensor in model.inputs:
        row = (tensor.shape or ())[1:]
        is_float = str(tensor.datatype or Datatype.FP32).startswith("FP")
        if is_float and len(row) == 3 and {row[0], row[2]} & {1, 3}:
            images.append(tensor)
    if len(images) != 1:
        raise ModelInvalidError(
            f"{model.file}: --image requires a model with one float input of shape [channels, height, width] "
            f"or [height, width, channels], with 1 or 3 channels; this one takes {model.format_inputs()}"
        )
    return images[0]


def _list_passed_inputs(model: InspectedModel) -> list[TensorSignature]:
    """Return the inputs that clients send beside the image.

    Raises:
        ModelInvalidError: One has the name of the preprocessing graph's input or output.
    """
    image = _find_image_input(model)
    passed = [tensor for tensor in model.inputs if tensor != image]
    for tensor in passed:
        if tensor.name in ("image", _GRAPH_OUTPUT):
            raise ModelInvalidError(f"{model.file}: --image needs the name '{tensor.name}' for the image; rename it")
    return passed


def _check_against_published(model: InspectedModel, graph: ImageGraph, decisions: Decisions) -> None:
    """Report or reject each way in which the graph departs from the published preprocessing."""
    images = graph.trained_with
    if isinstance(images, Normalization):
        is_guessed = model.images is not None and model.images.guess is not None
        if graph.replaces_published and not is_guessed:
            decisions.add(f"{model.file}: --normalize replaces all of its published preprocessing, including any crop")
        return
    if images.other_filter and graph.resizes:
        raise ModelInvalidError(
            f"{model.file}: its `resample` or `interpolation` is {images.other_filter}, which only the transform Photo "
            f"of --image any has; otherwise, {_REMEDY}"
        )
    if images.guess:
        decisions.add(f"{model.file}: {images.guess}; {_REMEDY}", is_guess=True)


def _choose_model_graph(model: InspectedModel, size: int, normalize: Normalization | None) -> ImageGraph:
    """Return the graph that preprocesses an RGB image for a model.

    Raises:
        ModelInvalidError: The model does not accept RGB or grayscale images, or its preprocessing is unknown.
    """
    row = (_find_image_input(model).shape or ())[1:]
    channels = 3 if 3 in (row[0], row[2]) else 1
    channels_last = row[0] != channels
    graph = _choose_graph(model, row[:2] if channels_last else row[1:], size, normalize, channels_last)
    differs_by_channel = any(len(set(values)) > 1 for values in graph.statistics)
    if channels == 1 and differs_by_channel:
        raise ModelInvalidError(
            f"{model.file}: got a normalization for RGB, and the model takes grayscale; pass --normalize 0-1, 0-255 or "
            "inception, or state one `image_mean` and `image_std` in a preprocessor_config.json beside it"
        )
    return replace(graph, channels=channels)


def _choose_graph(
    model: InspectedModel, model_size: Sequence[int], size: int, normalize: Normalization | None, channels_last: bool
) -> ImageGraph:
    if normalize is not None:
        if size == -1 and -1 in model_size:
            raise ModelInvalidError(f"{model.file}: the model has no fixed image size; choose one with --image N")
        height, width = (size if own == -1 else own for own in model_size)
        has_published = bool(model.images or model.images_error)
        return ImageGraph(height, width, normalize, channels_last, replaces_published=has_published)
    images = model.images
    if images is None and model.images_error:
        raise ModelInvalidError(
            f"{model.file}: its preprocessing cannot be reproduced: {model.images_error}; {_REMEDY}"
        )
    if images is None:
        raise ModelInvalidError(
            f"{model.file}: its preprocessing is unknown, because there is no preprocessor_config.json beside it; "
            "pass --normalize"
        )
    published = images.height, images.width
    height, width = (side if own == -1 else own for own, side in zip(model_size, published, strict=True))
    if (height, width) != published:
        if images.shortest and height != width:
            raise ModelInvalidError(
                f"{model.file}: got an input of {height} x {width}, expected a square for the published center crop; "
                f"{_REMEDY}"
            )
        images = _scale_to_input(images, height, width)
    return ImageGraph(height, width, images, channels_last)


def _scale_to_input(images: ImagePreprocessing, height: int, width: int) -> ImagePreprocessing:
    """Return the preprocessing for another input size, with a crop of the same share."""

    def enlarge(side: int, old_side: int, old_resized: int) -> int:
        return int(side / images.crop_fraction) if images.crop_fraction else old_resized * side // old_side

    changes: dict[str, object] = {"height": height, "width": width}
    if images.shortest:
        changes["shortest"] = enlarge(height, min(images.height, images.width), images.shortest)
    if images.resized:
        changes["resized"] = tuple(map(enlarge, (height, width), (images.height, images.width), images.resized))
    return images.model_copy(update=changes)
