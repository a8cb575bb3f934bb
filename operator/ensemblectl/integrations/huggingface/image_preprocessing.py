"""Reads the image preprocessing that timm and transformers publish with a model. Pure.

A server needs neither library, so this restates what their settings mean, and a test compares it with all their
classifiers. Each setting is applied, is known not to change the pixels, or is rejected by name.
"""

from __future__ import annotations

import math
import re
import reprlib
from collections.abc import Collection, Mapping
from typing import Annotated, Any, Literal, NoReturn

from pydantic import Field, TypeAdapter, ValidationError

from ensemble_runtime.config.model_description import ImagePreprocessing
from ensemble_runtime.errors import ModelInvalidError

_Fields = dict[str, Any]
"""Some fields of `ImagePreprocessing`."""

GUESSED = "a checkpoint does not record its preprocessing, so `export` assumed that of its architecture"

_Side = Annotated[int, Field(gt=0, le=8192)]
_Mean = Annotated[float, Field(ge=-1e6, le=1e6)]
_Scale = Annotated[float, Field(ge=1e-6, le=1e6)]
_CropFraction = Annotated[float, Field(ge=0.1, le=1)]
"""Above 1, the libraries pad the image."""

_FILTERS: dict[str, _Fields] = {
    "nearest": {"other_filter": "Nearest"},
    "lanczos": {"other_filter": "Lanczos"},
    "bilinear": {},
    "bicubic": {"cubic": True},
}
"""By timm's names, in the order of Pillow's constants, which transformers uses."""

_TIMM_WITHOUT_EFFECT = (
    *("url", "file", "state_dict", "hf_hub_id", "hf_hub_filename", "source", "custom_load", "architecture", "tag"),
    *("license", "description", "origin_url", "paper_name", "paper_ids", "notes"),
    *("num_classes", "label_offset", "label_names", "label_descriptions", "first_conv", "classifier", "pool_size"),
    *("min_input_size", "fixed_input_size", "test_input_size", "test_crop_pct", "test_pool_size"),
)
_PROCESSOR_WITHOUT_EFFECT = (
    *("processor_class", "_processor_class", "_valid_processor_keys", "device", "return_tensors", "disable_grouping"),
    *("do_reduce_labels", "reduce_labels", "ignore_index", "num_labels", "format", "do_convert_annotations"),
    "image_seq_length",
    "do_convert_rgb",  # the input is always RGB
    "do_pad",  # without `pad_size`, to the largest image of a batch
)

_BICUBIC = {"resample": 3}
_CROPS = {"do_center_crop": True, "default_to_square": False}
_DETECTOR = {"default_to_square": False, "max_size": 1333}
_PROCESSOR_DEFAULTS: dict[str, dict[str, Any]] = {
    "beit": _BICUBIC,
    "bit": _BICUBIC | _CROPS,
    "clip": _BICUBIC | _CROPS,
    "convnext": _BICUBIC | {"default_to_square": False, "crop_pct": 0.875},
    "deit": _BICUBIC | {"do_center_crop": True},
    "efficientnet": _BICUBIC,
    "gemma3": {},
    "levit": _BICUBIC | _CROPS,
    "mobilenetv1": _CROPS,
    "mobilenetv2": _CROPS,
    "mobilevit": _BICUBIC | _CROPS,
    "poolformer": _BICUBIC | _CROPS | {"crop_pct": 0.9},
    "pvt": _BICUBIC,
    "segformer": {},
    "siglip": _BICUBIC | {"default_to_square": False},
    "vit": {},
    "conditionaldetr": _DETECTOR,
    "deformabledetr": _DETECTOR,
    "detr": _DETECTOR,
    "dpt": _BICUBIC,
    "rtdetr": {"default_to_square": False, "do_normalize": False},
    "yolos": _DETECTOR,
}
"""The defaults of each processor for the settings that a file omits, where they differ from ViT's."""
_UNSUPPORTED_PROCESSORS = ("donut", "imagegpt", "perceiver", "pplcnet", "siglip2", "textnet")
"""They have steps of their own, which their files need not mention."""
_PROCESSORS_WITHOUT_CROP = ("gemma3", "rtdetr", "segformer")
_CONVNEXT_UNCROPPED_SIDE = 384
_LEVIT_ENLARGEMENT = 256 / 224


class _Settings:
    """The entries of a file, and which of them have been read."""

    def __init__(self, source: str, entries: Mapping[str, Any]) -> None:
        self.source = source
        self.entries = dict(entries)
        self._unread = {name for name, value in entries.items() if value is not None}

    def read(self, name: str, supported: Any, default: Any = None) -> Any:
        """Return a setting, which must have the type `supported`. Without a default, it is required."""
        self._unread.discard(name)
        value = self.entries.get(name, default)
        if value is None:  # in the libraries, null turns a switch off
            value = False if isinstance(default, bool) else default
        try:
            return TypeAdapter(supported).validate_python(value)
        except ValidationError:
            self.reject(name)

    def read_channels(self, name: str, supported: Any, default: float | None = None) -> tuple[float, ...]:
        """Return a value for each of the three channels. A grayscale model states only one."""
        values = self.read(name, supported | tuple[supported] | tuple[supported, supported, supported], default)
        channels = values if isinstance(values, tuple) else (values,)
        return channels * 3 if len(channels) == 1 else channels

    def reject(self, name: str, reason: str = "is not supported") -> NoReturn:
        if name not in self.entries:
            raise ModelInvalidError(f"{self.source} lacks `{name}`")
        label = name if name.isidentifier() else repr(name)
        raise ModelInvalidError(f"`{label:.80}` in {self.source} is {reprlib.repr(self.entries[name])}, which {reason}")

    def reject_unread(self, without_effect: Collection[str]) -> None:
        unknown = self._unread.difference(without_effect)
        if unknown:
            self.reject(min(unknown), "has an unknown effect")


def has_guessed_preprocessing(config: Mapping[str, Any]) -> bool:
    """Return whether `export` has filled `pretrained_cfg` with the defaults of an architecture.

    A pretrained tag, as in `timm:resnet50.a1_in1k`, declares them. So does `pretrained_cfg_is_guess: false`.
    """
    library, _, name = str(config.get("architecture")).partition(":")
    is_default = library in ("timm", "torchvision") and bool(name) and "." not in name
    return bool(config.get("pretrained_cfg_is_guess", is_default))


def parse_image_preprocessing(config: Mapping[str, Any], processor: Mapping[str, Any]) -> ImagePreprocessing | None:
    """Parse `config.json` and `preprocessor_config.json`. Return None if neither describes images.

    Raises:
        ModelInvalidError: A setting is missing, unknown or unsupported. The message names it.
    """
    timm_config = config.get("pretrained_cfg")
    if isinstance(timm_config, dict):
        images = _parse_timm(_Settings("config.json's pretrained_cfg", timm_config))
        return images.model_copy(update={"guess": GUESSED}) if has_guessed_preprocessing(config) else images
    is_audio = "sampling_rate" in processor
    if not processor or is_audio:
        return None
    return _parse_transformers(_Settings("preprocessor_config.json", processor), str(config.get("model_type", "")))


def _parse_timm(settings: _Settings) -> ImagePreprocessing:
    _, height, width = settings.read("input_size", tuple[int, _Side, _Side])
    fraction = settings.read("crop_pct", _CropFraction, 0.875)
    keeps_aspect_ratio = settings.read("crop_mode", Literal["center", "squash"], "center") == "center"
    if keeps_aspect_ratio and height != width:
        settings.reject("input_size", "must be square for a center crop")
    resized = int(height / fraction), int(width / fraction)
    images = ImagePreprocessing(
        height=height,
        width=width,
        shortest=resized[0] if keeps_aspect_ratio else None,
        resized=None if keeps_aspect_ratio or fraction == 1 else resized,
        crop_fraction=fraction,
        halves_to_even=True,
        mean=settings.read_channels("mean", _Mean),
        deviation=settings.read_channels("std", _Scale),
        **_FILTERS[settings.read("interpolation", Literal["nearest", "lanczos", "bilinear", "bicubic"], "bicubic")],
    )
    settings.reject_unread(_TIMM_WITHOUT_EFFECT)
    return images


def _parse_transformers(settings: _Settings, model_type: str) -> ImagePreprocessing:
    family = _find_family(settings, model_type)
    fields: _Fields = {}
    if family not in _PROCESSOR_DEFAULTS:
        if family:
            fields["guess"] = (
                f"the `image_processor_type` {reprlib.repr(family)} is assumed to have no steps of its own"
            )
        family = "convnext" if settings.entries.get("crop_pct") else "vit"
        if settings.entries.get("do_center_crop"):
            settings.entries = _CROPS | {"crop_size": settings.entries.get("size")} | settings.entries
    settings.entries = _PROCESSOR_DEFAULTS[family] | settings.entries

    settings.read("do_resize", Literal[True], True)
    settings.read("data_format", Literal["channels_first"], "channels_first")
    fields |= _read_geometry(settings, family)
    fields |= list(_FILTERS.values())[settings.read("resample", Literal[0, 1, 2, 3], 2)]
    fields |= _read_colors(settings, family)
    for name in ("size_divisor", "ensure_multiple_of"):
        divisor = settings.read(name, _Side, 1)
        if fields["height"] % divisor or fields["width"] % divisor:
            settings.reject(name, "does not divide `size`")
    settings.reject_unread(_PROCESSOR_WITHOUT_EFFECT)
    return ImagePreprocessing(**fields)


def _find_family(settings: _Settings, model_type: str) -> str:
    """Return the processor's name as in `_PROCESSOR_DEFAULTS`. Older files have another key for it, or none."""
    old_name = settings.read("feature_extractor_type", str, model_type)
    settings.entries.setdefault("image_processor_type", old_name)
    name = settings.read("image_processor_type", str)
    family = re.sub(r"(ImageProcessor|FeatureExtractor)(Fast|Pil)?$|[-_]", "", name).lower()
    if family in _UNSUPPORTED_PROCESSORS:
        settings.reject("image_processor_type")
    return family


def _read_size(settings: _Settings, name: str, *, is_square: bool) -> tuple[int, ...]:
    """Return (shorter side,) or (height, width). `is_square` decides which of them a single number means."""
    size = settings.read(name, _Side | tuple[_Side, _Side] | dict[str, _Side | None])
    if isinstance(size, int):
        return (size, size) if is_square else (size,)
    if isinstance(size, tuple):
        return size
    keys = {key for key, side in size.items() if side is not None}
    if keys == {"height", "width"}:
        return size["height"], size["width"]
    if name != "size" or keys - {"longest_edge"} != {"shortest_edge"}:
        settings.reject(name)
    if "longest_edge" in keys:
        settings.entries["max_size"] = size["longest_edge"]  # its older name
    return (size["shortest_edge"],)


def _read_geometry(settings: _Settings, family: str) -> _Fields:
    size = _read_size(settings, "size", is_square=settings.read("default_to_square", bool, True))
    crops = settings.read("do_center_crop", bool, False) and family not in _PROCESSORS_WITHOUT_CROP
    settings.read("crop_size", Any)  # processors save it even if they do not crop

    # Detectors and depth models take each photo in its own shape, and their exports have a fixed one.
    limits_longer_side = settings.read("max_size", _Side | None) is not None and len(size) == 1
    if settings.read("keep_aspect_ratio", bool, False) or limits_longer_side:
        if crops:
            settings.reject("do_center_crop", "is not supported with this `size`")
        guess = f"images are stretched to one shape, although `size` in {settings.source} keeps their aspect ratio"
        return {"height": size[0], "width": size[-1], "guess": guess}
    if family == "convnext":
        return _read_convnext_geometry(settings, size, crops=crops)

    size = _enlarge_for_crop(settings, family, size)
    if len(size) == 1 and not crops:
        settings.reject("size", "gives each photo another shape without `do_center_crop`")
    height, width = _read_size(settings, "crop_size", is_square=True) if crops else size
    if height > size[0] or width > size[-1]:
        settings.reject("crop_size", "exceeds `size`, and so pads the image")
    if len(size) == 1:
        return {"height": height, "width": width, "shortest": size[0]}
    return {"height": height, "width": width, "resized": None if size == (height, width) else size}


def _read_convnext_geometry(settings: _Settings, size: tuple[int, ...], *, crops: bool) -> _Fields:
    if len(size) > 1:
        settings.reject("size", "lacks `shortest_edge`")
    (side,) = size
    if crops and _read_size(settings, "crop_size", is_square=True) != (side, side):
        settings.reject("crop_size", "crops a second time")
    fraction = settings.read("crop_pct", _CropFraction)
    shortest = int(side / fraction) if side < _CONVNEXT_UNCROPPED_SIDE else None
    return {"height": side, "width": side, "shortest": shortest, "crop_fraction": fraction}


def _enlarge_for_crop(settings: _Settings, family: str, size: tuple[int, ...]) -> tuple[int, ...]:
    """Return the size to which a processor really resizes."""
    if family == "levit" and len(size) == 1:
        return (int(_LEVIT_ENLARGEMENT * size[0]),)
    if family == "poolformer":
        fraction = settings.read("crop_pct", _CropFraction)
        sides = size[:1] if size[0] == size[-1] else size
        return tuple(int(side / fraction) for side in sides)
    return size


def _read_colors(settings: _Settings, family: str) -> _Fields:
    """Express all steps on the values as one mean and one deviation, for pixels from 0 to 1."""
    rescales = settings.read("do_rescale", bool, True)
    factor = settings.read("rescale_factor", _Scale, 1 / 255)
    scale = 255 * factor if rescales else 255
    if math.isclose(scale, 1):  # so that the usual statistics keep their names
        scale = 1

    is_mobilevit = family == "mobilevit"  # it never normalizes, whatever its file says
    normalizes = settings.read("do_normalize", bool, True) and not is_mobilevit
    divides_again = family == "efficientnet" and settings.read("include_top", bool, True)
    is_centered = family == "efficientnet" and settings.read("rescale_offset", bool, False) and rescales
    divisions = int(normalizes) + int(divides_again)
    means = settings.read_channels("image_mean", _Mean, None if normalizes else 0)
    deviations = settings.read_channels("image_std", _Scale, None if divisions else 1)
    if not normalizes:
        means = (0, 0, 0)
    if is_mobilevit:
        settings.read("do_flip_channels", Literal[True], True)  # in older files
    return {
        "mean": [(mean + int(is_centered)) / scale for mean in means],
        "deviation": [deviation**divisions / scale for deviation in deviations],
        "is_bgr": is_mobilevit and settings.read("do_flip_channel_order", bool, True),
    }
