"""Sweeps the preprocessing of all classifiers of transformers and timm: each is reproduced, or rejected by name.

Run it with `-s` to see the counts.
"""

from __future__ import annotations

import json
import random
import re
from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np
import onnxruntime
import pytest
from PIL import Image

from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.importing.describe.metadata import MetadataSources, ModelMetadata
from ensemblectl.importing.init.evidence import InspectedModel
from ensemblectl.importing.init.preprocessing.images import infer_image_signature
from ensemblectl.integrations.huggingface.metadata import read_metadata
from support.vision import SCORES, build_chain, declare_image

pytestmark = pytest.mark.lengthy

REPRODUCED = "reproduced"
ANY_SIZE = -1
NOISE = Image.fromarray(np.random.default_rng(0).integers(30, 226, (40, 40, 3), np.uint8))
PICTURES = [NOISE.resize(size, Image.Resampling.BICUBIC) for size in ((331, 262), (83, 127))]
COLORS = {"image_mean": [0.4, 0.5, 0.6], "image_std": [0.2, 0.3, 0.25]}
SMALL = {"size": 37, "crop_size": 30, **COLORS}
TIMM = {"input_size": [3, 32, 32], "crop_pct": 0.9, "mean": [0.4, 0.5, 0.6], "std": [0.2, 0.3, 0.25]}
CHANGES = (
    {},
    {"size": {"height": 41, "width": 35}},
    {"size": {"height": 41, "width": 41}},
    {"size": {"shortest_edge": 33}},
    {"size": {"shortest_edge": 33}, "do_center_crop": True},
    {"crop_size": {"height": 30, "width": 26}, "do_center_crop": True},
    {"do_center_crop": False},
    {"do_center_crop": None, "do_normalize": None},
    {"include_top": None},
    {"default_to_square": True},
    {"do_normalize": False},
    {"do_normalize": True},
    {"do_rescale": False},
    {"do_resize": False},
    {"do_pad": True},
    {"rescale_factor": 1 / 127.5},
    {"rescale_factor": 1 / 127.5, "rescale_offset": True},
    {"include_top": False},
    {"do_flip_channel_order": False},
    {"crop_pct": 0.8},
    *({"resample": number} for number in range(5)),
)


def infer(config: Any, processor: Any, size: int = ANY_SIZE, model_size: tuple[int, int] = (-1, -1)) -> Any:
    """Return the signature and the graphs that `init --image` writes for a classifier with these files."""
    metadata = read_metadata(MetadataSources({}, config, processor), ModelMetadata())
    pixels = {"name": "pixels", "datatype": "FP32", "shape": (-1, 3, *model_size)}
    logits = {"name": "logits", "datatype": "FP32", "shape": (-1, 5)}
    model = InspectedModel(
        file="model.onnx",
        signature={"format": "ONNX", "inputs": [pixels], "outputs": [logits]},
        sample={"inputs": [pixels["shape"]], "outputs": [logits]},
        task={"task": "classification", "source": "config.json"},
        images=metadata.images,
        images_error=metadata.images_error,
    )
    return infer_image_signature([model], size, None)


def compare(config: Any, processor: Any, library: Callable[[Any], Any], levels: float = 0.01, **options: Any) -> str:
    """Return `REPRODUCED` or the rejected setting. Fail if a pixel differs by more than `levels` of 255."""
    try:
        signature, (graph,) = infer(config, processor, **options)
    except ModelInvalidError as error:
        return re.search(r"`(\w+)`", str(error))[1]
    assert not signature.decisions.guesses
    session_options = onnxruntime.SessionOptions()
    session_options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(graph.content(), session_options)
    level = 1 / (255 * np.reshape(graph.statistics[1], (3, 1, 1)))
    for picture in PICTURES:
        pixels = np.asarray(picture)
        for photo in signature.transforms:
            chain = build_chain(
                {"Photo": photo.get("options", {})}, [declare_image(*signature.inputs[0].shape)], [SCORES]
            )
            (row,) = chain.start({"image": pixels}).take_rows(1)
            pixels = row.inputs["image"]
        served = session.run(None, {"image": pixels[None]})[0][0]
        expected = np.asarray(library(picture))
        assert served.shape == expected.shape, f"{config} {processor}"
        differences = np.abs(served - expected) / level
        if graph.resizes:  # ONNX repeats the pixels at the edges, where Pillow shortens its filter
            differences = differences[:, 2:-2, 2:-2]
        assert differences.max() <= levels, f"{config} {processor}"
    return REPRODUCED


def compare_processor(processor_class: Any, settings: dict[str, Any], **options: Any) -> str:
    def run_library(picture: Image.Image) -> Any:
        return processor_class.from_dict(dict(settings))(picture)["pixel_values"][0]

    return compare({}, settings, run_library, **options)


def compare_timm(config: dict[str, Any], arguments: Any = None, **options: Any) -> str:
    from timm.data import create_transform, resolve_data_config

    return compare(
        {"pretrained_cfg": config}, {}, create_transform(**resolve_data_config(arguments, config)), **options
    )


def list_processors(backend: str) -> dict[str, Any]:
    """Return the processors of all image classifiers, by their saved names. timm's wrapper has timm's transform."""
    import transformers
    from transformers.models.auto.image_processing_auto import IMAGE_PROCESSOR_MAPPING_NAMES
    from transformers.models.auto.modeling_auto import MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES as CLASSIFIERS

    processors = {}
    for model_type, names in IMAGE_PROCESSOR_MAPPING_NAMES.items():
        if model_type in CLASSIFIERS and model_type != "timm_wrapper":
            processors[names["torchvision"]] = getattr(transformers, names.get(backend, names["torchvision"]))
    return processors


@pytest.mark.parametrize(("backend", "levels"), [("pil", 0.01), ("torchvision", 2.01)])
def test_every_processor_of_transformers_with_its_defaults(backend: str, levels: float) -> None:
    """The library's two backends round differently."""
    outcomes = {}
    for name, processor_class in list_processors(backend).items():
        saved = json.loads(processor_class().to_json_string())
        outcomes[name.removesuffix("ImageProcessor")] = compare_processor(processor_class, saved, levels=levels)
    print(Counter(outcomes.values()))
    rejected = {name: outcome for name, outcome in outcomes.items() if outcome != REPRODUCED}
    have_own_steps = ("Donut", "ImageGPT", "Perceiver", "PPLCNet", "Siglip2", "TextNet")
    # MobileViT's default crop exceeds its default size. With a larger size, the next test reproduces it.
    assert rejected == dict.fromkeys(have_own_steps, "image_processor_type") | {"MobileViT": "crop_size"}
    assert len(outcomes) >= 22


def test_every_processor_of_transformers_with_other_and_omitted_settings() -> None:
    counts = Counter()
    for name, processor_class in list_processors("pil").items():
        settings = {"image_processor_type": name, **SMALL}
        outcomes = [compare_processor(processor_class, settings | change) for change in CHANGES]
        counts.update(outcomes)
        assert REPRODUCED in outcomes or set(outcomes) == {"image_processor_type"}, name
    print(counts)
    assert set(counts) <= {REPRODUCED, "image_processor_type"}.union(*CHANGES)


def test_every_pretrained_configuration_of_timm() -> None:
    import timm

    outcomes = {}
    counts = Counter()
    keys = set()
    for name in timm.list_pretrained():
        config = timm.models.get_pretrained_cfg(name).to_dict()
        resolved = repr(timm.data.resolve_data_config({}, config))
        if resolved not in outcomes or not keys.issuperset(config):
            is_large = config["input_size"][-1] > 640  # above a megapixel, Photo computes only the crop
            outcomes[resolved] = compare_timm(config, levels=2.01 if is_large else 0.01)
            keys.update(config)
        pads = config["crop_mode"] == "border" or config["crop_pct"] > 1
        assert outcomes[resolved] in (("crop_mode", "crop_pct") if pads else (REPRODUCED,)), name
        counts[outcomes[resolved]] += 1
    print("distinct:", Counter(outcomes.values()), "all:", counts)
    assert len(outcomes) > 150


@pytest.mark.parametrize("mode", ["center", "squash"])
def test_model_of_another_size_gets_the_crop_that_timm_gives_it(mode: str) -> None:
    assert compare_timm(TIMM | {"crop_mode": mode}, {"img_size": 64}, model_size=(64, 64)) == REPRODUCED


def test_center_crop_of_timm_must_be_square() -> None:
    assert compare_timm(TIMM | {"input_size": [3, 32, 48]}) == "input_size"
    with pytest.raises(ModelInvalidError, match="32 x 48"):
        infer({"pretrained_cfg": TIMM}, {}, model_size=(32, 48))


@pytest.mark.parametrize("name", ["DeiTImageProcessor", "EfficientNetImageProcessor", "MobileViTImageProcessor"])
def test_graph_that_resizes_matches_inside_its_edges_or_is_rejected(name: str) -> None:
    processor_class = list_processors("pil")[name]
    settings = {"image_processor_type": name, **SMALL}
    assert compare_processor(processor_class, settings, size=64, levels=1.01) == REPRODUCED
    assert compare_processor(processor_class, settings | {"resample": 0}, size=64) == "resample"


def test_unknown_setting_is_rejected() -> None:
    assert compare_processor(None, SMALL | {"do_sharpen": False}) == "do_sharpen"
    assert compare_timm(TIMM | {"crop_border_pixels": 2}) == "crop_border_pixels"


@pytest.mark.parametrize(
    ("name", "setting"), [("NewImageProcessor", "image_processor_type"), ("DetrFeatureExtractor", "size")]
)
def test_unknown_processor_and_stretched_detector_are_guesses(name: str, setting: str) -> None:
    signature, _ = infer({}, SMALL | {"feature_extractor_type": name})
    (guess,) = signature.decisions.guesses
    assert f"`{setting}`" in guess


def test_damaged_settings_give_a_result_or_a_one_line_error() -> None:
    values = [None, True, 0, -1, 3, 8192, 10**400, float("nan"), 1e-300, "a\nb", [], [1, 2], {}, {"shortest_edge": 8}]
    names = sorted({"image_processor_type", "a\nb", *SMALL}.union(*CHANGES))
    generator = random.Random(0)
    for _ in range(300):
        family = generator.choice(["", "convnext", "efficientnet", "poolformer", "mobilevit", "detr", "timm"])
        value = generator.choice(values)
        config = {"model_type": family}
        if family == "timm":
            config["pretrained_cfg"] = TIMM | {generator.choice(list(TIMM)): value}
        try:
            infer(config, SMALL | {generator.choice(names): value})
        except ModelInvalidError as error:
            assert "\n" not in str(error) and len(str(error)) < 400
