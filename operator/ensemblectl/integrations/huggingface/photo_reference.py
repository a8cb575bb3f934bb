"""The reference of an image model: timm's transform or transformers' image processor, and then the network."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
from PIL import ExifTags, Image, ImageOps

from ensemblectl.checking.verify.references.libraries.base import Array, NoReferenceError, Outputs, Reference
from ensemblectl.checking.verify.references.libraries.networks import open_network
from ensemblectl.checking.verify.references.libraries.photos import (
    GRAPH_ROUNDING,
    PhotoSubject,
    adopt_rounding,
    pad_boxes,
)
from ensemblectl.integrations.huggingface.image_preprocessing import GUESSED, has_guessed_preprocessing
from ensemblectl.integrations.huggingface.text_reference import find_score_kind

_PROBE_SIZE = (96, 64)
_TOP_BOXES = 100
"""Some processors return so many boxes, even for fewer queries."""
_CAUSE = "the manifest's resizing, crop, channel order or normalization is not that of {}"


@dataclass(frozen=True)
class _Pipeline:
    """The steps from a file to a model's outputs."""

    preprocess: Callable[[Image.Image], Array]
    """Returns normalized pixels, (1, channels, height, width)."""
    network: Callable[[Array], Outputs]
    applies_orientation: bool
    decode_boxes: Callable[[Outputs, Image.Image], Outputs] | None = None
    run_graph: Callable[[Path], Array] | None = None

    def predict(self, file: Path) -> Outputs:
        with Image.open(file) as stored:
            image = (ImageOps.exif_transpose(stored) if self.applies_orientation else stored).convert("RGB")
        pixels = self.preprocess(image)
        if self.run_graph is not None:
            pixels = adopt_rounding(pixels, self.run_graph(file), self._level)
        outputs = self.network(pixels)
        return outputs if self.decode_boxes is None else self.decode_boxes(outputs, image)

    def preprocess_blank(self, color: str) -> Array:
        return self.preprocess(Image.new("RGB", _PROBE_SIZE, color))

    @cached_property
    def _level(self) -> float:
        return float((self.preprocess_blank("white") - self.preprocess_blank("black")).max() / 255)


def open_photo_reference(subject: PhotoSubject) -> Reference | None:
    """Return the reference of a model whose files describe its preprocessing."""
    if subject.embedded.get("author") == "Ultralytics":  # the files beside it belong to another model
        return None
    if has_guessed_preprocessing(subject.config):
        raise NoReferenceError(GUESSED)
    if "pretrained_cfg" in subject.config:
        # `export` also describes the models of torchvision in timm's terms, but timm is not their library.
        is_torchvision = str(subject.config.get("architecture")).startswith("torchvision:")
        return None if is_torchvision else _open_timm(subject)
    names_class = not subject.processor.keys().isdisjoint({"image_processor_type", "feature_extractor_type"})
    if names_class or (subject.processor and "model_type" in subject.config):
        return _open_transformers(subject)
    return None


def _open_timm(subject: PhotoSubject) -> Reference:
    import timm

    size = _find_fixed_size(subject)
    overrides = {} if size is None else {"input_size": (3, *size)}
    settings = timm.data.resolve_data_config(overrides, pretrained_cfg=subject.config["pretrained_cfg"])
    transform = timm.data.create_transform(**settings)
    default = _Pipeline(lambda image: transform(image)[None].numpy(), _open_network(subject), applies_orientation=False)

    causes = []
    if any(map(_has_orientation, subject.photos.values())):
        causes.append("the server applies the EXIF orientation, and `Image.open` does not")
    as_served = replace(default, applies_orientation=bool(causes))
    reference = _build_reference(subject, f"timm {timm.__version__}", default, as_served, causes)
    reference.usual_cause = _CAUSE.format("config.json")
    return reference


def _open_transformers(subject: PhotoSubject) -> Reference:
    import transformers

    transformers.utils.logging.set_verbosity_error()
    (subject.folder / "config.json").write_text(json.dumps(subject.config))
    (subject.folder / "preprocessor_config.json").write_text(json.dumps(subject.processor))
    load = partial(transformers.AutoImageProcessor.from_pretrained, subject.folder, trust_remote_code=False)
    processor = load()
    # The pipelines of transformers apply the orientation when they load a file.
    default = _Pipeline(partial(_run_processor, processor), _open_network(subject), applies_orientation=True)
    if hasattr(processor, "post_process_object_detection"):
        default = replace(default, decode_boxes=partial(_decode_boxes, processor))

    pillow_processor = load(use_fast=False)
    causes = []
    if type(pillow_processor) is not type(processor):
        causes.append("the server resizes as the Pillow backend of transformers does, and its default is torchvision")
    as_served = replace(default, preprocess=partial(_run_processor, pillow_processor))
    reference = _build_reference(subject, f"transformers {transformers.__version__}", default, as_served, causes)
    reference.usual_cause = _CAUSE.format("preprocessor_config.json")
    return reference


def _build_reference(
    subject: PhotoSubject, library: str, default: _Pipeline, as_served: _Pipeline, causes: list[str]
) -> Reference:
    """Return the reference for a library's default call. `as_served` has the differences that `causes` names."""
    pixels = default.preprocess_blank("gray")
    size = _find_fixed_size(subject)
    if size not in (None, pixels.shape[2:]):
        raise NoReferenceError(
            f"{library} makes images of the size {pixels.shape[2:]}, and the model takes only {size}"
        )
    # Some exports end in a softmax. Only values that cannot be probabilities show that this one does not.
    are_logits = all(values.min() < 0 or values.max() > 1 for values in default.network(pixels).values())
    reference = Reference(
        library,
        subject.predict_each(default.predict),
        _list_classes(subject.config),
        returns_logits=are_logits or None,
        score_kind=find_score_kind(subject.config),
    )
    if subject.run_graph is not None:
        as_served = replace(as_served, run_graph=subject.run_graph)
        causes = [*causes, GRAPH_ROUNDING]
    if causes:
        reference.default_calls = {"; ".join(causes): reference.predict}
        reference.predict = subject.predict_each(as_served.predict)
    return reference


def _is_channels_last(subject: PhotoSubject) -> bool:
    return subject.input_shape[2:] == (3,) and subject.input_shape[0] != 3


def _find_fixed_size(subject: PhotoSubject) -> tuple[int, ...] | None:
    size = subject.input_shape[:2] if _is_channels_last(subject) else subject.input_shape[1:]
    return size if len(size) == 2 and -1 not in size else None


def _open_network(subject: PhotoSubject) -> Callable[[Array], Outputs]:
    outer_sizes = subject.input_shape[::2]
    if 1 in outer_sizes and 3 not in outer_sizes:
        raise NoReferenceError("the published preprocessing is for RGB, and the model has one channel")
    network = open_network(subject.path, subject.format)
    if _is_channels_last(subject):
        return lambda pixels: network(pixels.transpose(0, 2, 3, 1))
    return network


def _has_orientation(file: Path) -> bool:
    try:
        with Image.open(file) as image:
            return bool(image.getexif().get(ExifTags.Base.Orientation, 1) != 1)
    except Exception:  # Pillow raises many types; if it cannot read the pixels either, the report lists the photo
        return False


def _run_processor(processor: Any, image: Image.Image) -> Array:
    return np.asarray(processor(image, return_tensors="pt")["pixel_values"])


def _decode_boxes(processor: Any, outputs: Outputs, image: Image.Image) -> Outputs:
    import torch

    if "pred_boxes" not in outputs:  # some processors serve several heads
        return outputs
    tensors = SimpleNamespace(**{name: torch.from_numpy(values) for name, values in outputs.items()})
    (result,) = processor.post_process_object_detection(tensors, target_sizes=[(image.height, image.width)])
    corners = result["boxes"].numpy().clip(0, image.size * 2)  # only the part within the photo is served
    boxes = np.column_stack((corners, result["scores"], result["labels"]))
    return pad_boxes(boxes, max(outputs["pred_boxes"].shape[1], _TOP_BOXES))


def _list_classes(config: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the class names. A manifest distinguishes equal ones, such as ImageNet's two cranes, by their index."""
    labels = config.get("id2label") or dict(enumerate(config.get("label_names") or ()))
    names = [str(labels[key]).strip() for key in sorted(labels, key=int)]
    counts = Counter(names)
    return tuple(name if counts[name] == 1 else f"{name} ({index})" for index, name in enumerate(names))
