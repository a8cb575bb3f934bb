"""Infers the signature of Ultralytics exports, which take photos and preprocess them as Ultralytics does. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from ensemble_runtime.config import Datatype, OutputKind, Rule
from ensemble_runtime.config.combining.rules import DEFAULT_RULE
from ensemble_runtime.config.model_description import TensorSignature
from ensemblectl.importing.init.evidence import Hints, InspectedModel
from ensemblectl.importing.init.generate import ImageInputOptions
from ensemblectl.importing.init.preprocessing.image_graph import ImageGraph
from ensemblectl.importing.init.preprocessing.images import infer_image_signature
from ensemblectl.importing.init.signature import EnsembleSignature, infer_precision, infer_signature
from ensemblectl.importing.init.tasks import parse_task_options
from ensemblectl.importing.init.tensors import EnsembleTensor
from ensemblectl.util.choices import Normalization
from ensemblectl.util.messages import format_names

_CHANNELS = 3
_IMAGES = "images"


@dataclass(frozen=True)
class _Canvas:
    """The letterboxed image that some members take."""

    height: int
    width: int
    stride: int | None
    """If set, the photo is padded only up to a multiple of it."""


def infer_photo_signature(
    models: Sequence[InspectedModel], hints: Hints, images: ImageInputOptions | None
) -> tuple[EnsembleSignature, tuple[ImageGraph, ...]]:
    """Return the signature and the preprocessing graphs for models of which Ultralytics has exported some."""
    if _can_letterbox(models, hints, images.normalize if images else None):
        return _infer_letterbox_signature(models, hints), ()
    if images is None and all(_has_task(model, "classify") for model in models):
        images = ImageInputOptions(-1, None)
    graphs: tuple[ImageGraph, ...] = ()
    if images is None:
        signature = infer_signature(models, hints)
    else:
        signature, graphs = infer_image_signature(models, images.size, images.normalize, hints)
    _report_missing_letterbox(models, signature)
    return signature, graphs


def _can_letterbox(models: Sequence[InspectedModel], hints: Hints, normalize: Normalization | None) -> bool:
    """Return whether all models are Ultralytics detectors of RGB images, and no option contradicts that."""
    options = parse_task_options(hints.tasks)
    has_other_task = bool(options.tasks) and options.detection is None
    has_other_range = normalize not in (None, Normalization.SHARES)
    return all(_has_task(model, "detect") for model in models) and not has_other_task and not has_other_range


def _has_task(model: InspectedModel, task: str) -> bool:
    export = model.ultralytics
    if export is None or export.task != task:
        return False
    return [(tensor.shape or ())[1:] for tensor in model.inputs] == [(_CHANNELS, *export.size)]


def _infer_letterbox_signature(models: Sequence[InspectedModel], hints: Hints) -> EnsembleSignature:
    """Infer the signature of detectors for which `_can_letterbox` holds. Each image size gets an input of its own.

    Raises:
        EnsembleError: A head is unsupported, or the classes of the models cannot be aligned.
    """
    canvases = list(map(_find_canvas, models))
    names = _name_inputs(canvases)
    shared_input = TensorSignature(name=_IMAGES, datatype=Datatype.FP32, shape=(-1, _CHANNELS, -1, -1))
    inferred = infer_signature([model.with_input(shared_input) for model in models], hints)

    inputs = [tensor for canvas, name in names.items() for tensor in _declare_inputs(canvas, name)]
    overrides = [
        replace(own, columns=(names[canvas],), precision=infer_precision(model))
        for model, canvas, own in zip(models, canvases, inferred.overrides, strict=True)
    ]

    own_name = models[0].inputs[0].name
    sizes = format_names(dict.fromkeys(f"{canvas.height} x {canvas.width}" for canvas in names))
    inferred.decisions.add(
        f"photos of any size are letterboxed to {sizes}, and boxes are returned in the photo's pixels; evidence: "
        f"imgsz in the metadata of Ultralytics; to send tensors instead, pass --shape {own_name}=3,HEIGHT,WIDTH"
    )
    signature = replace(
        inferred,
        inputs=tuple(inputs),
        overrides=tuple(overrides),
        transforms=({"type": "Photo"}, _declare_letterbox(names)),
    )
    if len(models) == 1 and hints.rule == DEFAULT_RULE:
        # Fusion would also merge the overlapping boxes of one model, which Ultralytics keeps apart.
        inferred.decisions.add(
            "the boxes of a single member are not fused; if you add members or flips, remove `rule` and `iouThreshold`"
        )
        return replace(signature, combination={"rule": Rule.NMS, "iouThreshold": 1})
    return signature


def _report_missing_letterbox(models: Sequence[InspectedModel], signature: EnsembleSignature) -> None:
    """Warn of Ultralytics detectors that do not get their photos letterboxed, as in an ensemble with other models."""
    has_boxes = any(output.fields.get("kind") is OutputKind.DETECTION for output in signature.outputs)
    files = [model.file for model in models if model.ultralytics is not None]
    if files and has_boxes:
        signature.decisions.add(
            f"{format_names(files)}: Ultralytics letterboxes photos, but `init` does so only if all models are its "
            "RGB detectors with pixels from 0 to 1; add a Letterbox transform, or letterbox in the client and confirm "
            f"with --shape {_IMAGES}=CHANNELS,HEIGHT,WIDTH",
            is_guess=True,
        )


def _find_canvas(model: InspectedModel) -> _Canvas:
    export = model.ultralytics
    assert export is not None
    return _Canvas(*export.size, export.stride if export.is_dynamic else None)


def _name_inputs(canvases: Sequence[_Canvas]) -> dict[_Canvas, str]:
    distinct = dict.fromkeys(canvases)
    if len(distinct) == 1:
        return {canvases[0]: _IMAGES}
    names = {}
    for canvas in distinct:
        suffix = "" if canvas.stride is None else f"_stride{canvas.stride}"
        names[canvas] = f"{_IMAGES}_{canvas.height}x{canvas.width}{suffix}"
    return names


def _declare_inputs(canvas: _Canvas, name: str) -> list[EnsembleTensor]:
    """Return the input that holds an image, and the one that holds the widths of its padding."""
    image = EnsembleTensor(name, Datatype.FP32, (_CHANNELS, canvas.height, canvas.width))
    if canvas.stride is not None:
        image = replace(image, shape=(_CHANNELS, -1, -1), max_length=max(canvas.height, canvas.width))
    padding_name = name.replace(_IMAGES, "padding", 1)
    return [image, EnsembleTensor(padding_name, Datatype.INT32, (4,), fields={"paddingOf": name})]


def _declare_letterbox(names: Mapping[_Canvas, str]) -> dict[str, object]:
    variable_inputs = {
        name: {"size": (canvas.height, canvas.width), "stride": canvas.stride}
        for canvas, name in names.items()
        if canvas.stride is not None
    }
    if not variable_inputs:
        return {"type": "Letterbox"}
    return {"type": "Letterbox", "options": {"variableInputs": variable_inputs}}
