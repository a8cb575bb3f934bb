"""What publishers put beside a model, as on the Hugging Face hub: names of classes, what it gets of images or sound.

`config.json` and `preprocessor_config.json` are those of transformers; timm has both in its `config.json`.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from pydantic import ValidationError

from ensemble_runtime.config import ModelFormat, ModelSource
from ensemble_runtime.config.base import Datatype
from ensemble_runtime.config.model_description import ImagePreprocessing, Sample, Signature, TokenizerInfo
from ensemble_runtime.errors import ModelInvalidError, ModelUnavailableError
from ensemble_runtime.storage.cache import FetchedModel, fetch

# What lies beside a model in a repository of Hugging Face, and in the folders that its exporters write.


_MAX_DOCUMENT_BYTES = 2**24
"""Of a document; few have more than some thousand."""


def find_tokenizer(model: str, cache: Path) -> TokenizerInfo | None:
    """The tokenizer of a model, given by its address.

    Raises:
        ModelUnavailableError: It cannot be told whether there is one.
        ModelInvalidError: It cannot be read.
    """
    found = _fetch_sibling(model, "tokenizer.json", cache)
    if found is None:
        return None
    address, file = found
    try:
        words = json.dumps(json.loads(file.path.read_bytes())["model"].get("vocab"), sort_keys=True)
    except (ValueError, AttributeError, KeyError, TypeError) as error:
        raise ModelInvalidError(f"{address}: cannot be read as a tokenizer.json") from error
    return TokenizerInfo(uri=address, sha256=file.sha256, vocabulary=hashlib.sha256(words.encode()).hexdigest())


def has_sibling_files(model: str) -> bool:
    """Whether to look beside a model that nobody has said more of: a web server may never have heard of such files."""
    return urlsplit(model).scheme in ("file", "hf")


def _read_sibling_json(model: str, name: str, cache: Path) -> Mapping[str, Any]:
    """What a JSON file beside a model says; nothing where there is none, or it is somebody else's."""
    if not has_sibling_files(model):
        return {}
    try:
        found = _fetch_sibling(model, name, cache)
        said = {} if found is None or found[1].size > _MAX_DOCUMENT_BYTES else json.loads(found[1].path.read_bytes())
    except (ModelUnavailableError, ValueError, RecursionError):
        return {}
    return said if isinstance(said, dict) else {}


def _fetch_sibling(model: str, name: str, cache: Path) -> tuple[str, FetchedModel] | None:
    """A file in the folder of a model, or in the one around it, as of ``onnx/model.onnx``."""
    for address in _sibling_uris(model, name):
        try:
            return address, fetch(ModelSource(uri=address, format=ModelFormat.TOKENIZER), cache)
        except ModelUnavailableError as error:
            if not _is_not_found(error.__cause__):
                raise
    return None


def _is_not_found(cause: BaseException | None) -> bool:
    """Whether a file could not be fetched for the reason that there is none."""
    return isinstance(cause, FileNotFoundError | NotADirectoryError) or getattr(cause, "code", None) in (403, 404)


def _sibling_uris(model: str, name: str) -> Iterator[str]:
    folder = model.rpartition("/")[0]
    yield f"{folder}/{name}"
    around = folder.rpartition("/")[0]
    depth = around.partition("://")[2].count("/")
    if depth >= (1 if urlsplit(model).scheme == "hf" else 0) and not around.endswith("/"):  # not above OWNER/NAME
        yield f"{around}/{name}"


_MAX_CLASS_NAME = 256
_MAX_SAMPLING_RATE = 192_000
_AUDIO_SECONDS = 10
"""Of sound that an ensemble takes, until its user says more: what is measured are the longest rows."""
_CUBIC = ("bicubic", "lanczos", 3, 1)
"""In the words of timm, and in Pillow's numbers; graphs have nothing closer to Lanczos."""


@dataclass(frozen=True)
class HubMetadata:
    """What was found beside a model."""

    classes: tuple[str, ...] = ()
    images: ImagePreprocessing | None = None
    sampling_rate: int | None = None
    """Of sound, in hertz."""
    pairs: bool = False
    """Whether it was trained with two texts a row."""


def read_hub_metadata(model: str, cache: Path) -> HubMetadata:
    """Read what lies beside a model, given by its address; nothing where nothing does, or it is of something else."""
    config, processor = (_read_sibling_json(model, name, cache) for name in ("config.json", "preprocessor_config.json"))
    images = parse_image_preprocessing(config if "pretrained_cfg" in config else processor)
    rate = processor.get("sampling_rate")
    rate = rate if isinstance(rate, int) and 0 < rate <= _MAX_SAMPLING_RATE else None
    classes = _class_names(config)
    return HubMetadata(classes, images, rate, _is_pair_model(config, classes))


def parse_image_preprocessing(told: Mapping[str, Any]) -> ImagePreprocessing | None:
    """What a model gets of images, by its publisher's document; None if that tells it of none, or in other words."""
    try:
        return _parse_timm(told["pretrained_cfg"]) if "pretrained_cfg" in told else _parse_transformers(told)
    except (LookupError, TypeError, ValueError, ArithmeticError, ValidationError):
        return None


def _class_names(config: Mapping[str, Any]) -> tuple[str, ...]:
    """The names in the order of their numbers. ImageNet has two cranes: such names get their number behind them."""
    labels = config.get("id2label") or dict(enumerate(config.get("label_names") or ()))
    if not isinstance(labels, dict):
        return ()
    numbered = {str(place): name for place, name in labels.items() if isinstance(name, str)}
    names = [numbered.get(str(place), "").strip() for place in range(len(labels))]
    if not all(names) or all(name == f"LABEL_{place}" for place, name in enumerate(names)):
        return ()
    often = Counter(names)
    told = [name if often[name] == 1 else f"{name} ({place})" for place, name in enumerate(names)]
    fit = len(set(told)) == len(told) and max(map(len, told)) <= _MAX_CLASS_NAME
    return tuple(told) if fit else ()


def _is_pair_model(config: Mapping[str, Any], classes: tuple[str, ...]) -> bool:
    """Cross-encoders of sentence-transformers do, rerankers among them, and models that tell whether a text follows."""
    newer = config.get("sentence_transformers")
    encoder = "sbert_ce_default_activation_function" in config or (isinstance(newer, dict) and "activation_fn" in newer)
    return encoder or "entailment" in map(str.lower, classes)


def _parse_timm(config: Mapping[str, Any]) -> ImagePreprocessing | None:
    _, height, width = config["input_size"]
    mode = config.get("crop_mode") or "center"
    if mode not in ("center", "squash"):
        return None
    return ImagePreprocessing(
        height=height,
        width=width,
        shortest=int(min(height, width) / config["crop_pct"]) if mode == "center" else None,
        halves_to_even=True,
        cubic=config["interpolation"] in _CUBIC,
        mean=config["mean"],
        deviation=config["std"],
    )


def _parse_transformers(config: Mapping[str, Any]) -> ImagePreprocessing | None:
    if config.get("do_flip_channel_order") or not math.isclose(config.get("rescale_factor", 1 / 255), 1 / 255):
        return None  # blue first, or other numbers than from 0 to 1: its user has to say so
    size, cuts = config["size"], config.get("do_center_crop", False)
    shortest: Any = size.get("shortest_edge") if isinstance(size, dict) else size
    height, width = _height_and_width(config.get("crop_size", size) if cuts else size)
    if "crop_pct" in config:  # ConvNeXt's: what is smaller than 384 pixels is cut out of something larger
        cuts, shortest = shortest < 384, int(shortest / config["crop_pct"])
    elif cuts and shortest is None and (height, width) != _height_and_width(size):
        return None  # squeezed to one size, then cut to another: few do, and no graph here does
    normalizes = config.get("do_normalize", True)
    return ImagePreprocessing(
        height=height,
        width=width,
        shortest=shortest if cuts else None,
        cubic=config.get("resample", 2) in _CUBIC,
        mean=config["image_mean"] if normalizes else (0, 0, 0),
        deviation=config["image_std"] if normalizes else (1, 1, 1),
    )


def _height_and_width(size: Any) -> tuple[int, int]:
    """Height and width, however a processor writes them; of one that only bounds a side, a square."""
    if not isinstance(size, dict):
        return size, size
    return (size["height"], size["width"]) if "height" in size else (size["shortest_edge"], size["shortest_edge"])


def with_audio_length(sample: Sample, signature: Signature, rate: int | None) -> Sample:
    """What a model was seen to take, where that is samples of sound in rows of any length: a thousand last no time."""
    samples = [x.shape for x in signature.inputs] == [(-1, -1)] and signature.inputs[0].datatype is Datatype.FP32
    return sample.model_copy(update={"samples": _AUDIO_SECONDS * rate}) if samples and rate else sample


def with_classes(sample: Sample, classes: tuple[str, ...]) -> Sample:
    """What a model was seen to put out, its scores with the names of their classes, unless its file told them."""
    fits = [
        place
        for place, output in enumerate(sample.outputs)
        if output.datatype and output.datatype.fractions and (output.shape or ())[1:][-1:] == (len(classes),)
    ]
    if len(classes) < 2 or len(fits) != 1 or any(output.classes for output in sample.outputs):
        return sample
    named = [
        output.model_copy(update={"classes": classes}) if place in fits else output
        for place, output in enumerate(sample.outputs)
    ]
    return sample.model_copy(update={"outputs": tuple(named)})
