"""The built-in transforms pass the conformance check, and broken ones fail it."""

from __future__ import annotations

from pathlib import Path

import pytest

from ensemble_runtime.plugins import TensorSpec, check_transform
from support.vision import BOXES, SCORES, declare_image, declare_mask, encode_photo, make_photo

VECTOR = [TensorSpec(name="x", datatype="FP32", shape=(4,))]
TEMPLATE = """
import numpy as np
from ensemble_runtime.plugins import BatchTransform, Split, Transform

class Halves(Split):
    count = 2
    def __init__(self, x): self.x, self.results = x, {{}}
    def parts(self): yield from ({{"x": self.x * 0.5}}, {{"x": self.x * 2}})
    def add(self, index, outputs): self.results[index] = outputs["x"]
    def finish(self): return {{"x": self.results[0] - self.results[1]}}
    {split}

class Subject(Transform):
    def split(self, item, wanted): return Halves(item["x"])
    {transform}

class Batched(BatchTransform):
    def preprocess(self, inputs): return {{"x": inputs["x"] - inputs["x"].mean(axis={axis}, keepdims=True)}}
"""


def check_code(folder: Path, split: str = "", transform: str = "", axis: int = 1, **options: object) -> None:
    (folder / "code.py").write_text(TEMPLATE.format(split=split, transform=transform, axis=axis))
    options = {"className": "Subject"} | options
    check_transform("Python", VECTOR, VECTOR, options=options, files={"code": folder / "code.py"})


def test_python_transforms_conform(tmp_path: Path) -> None:
    check_code(tmp_path)
    check_code(tmp_path, className="Batched", batched=True)


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ({"split": "count = 1"}, "`count` is 1"),
        ({"split": "def add(self, _, outputs): self.results[len(self.results)] = outputs['x']"}, "order"),
        ({"split": "def add(self, i, y): self.results[i] = np.negative(y['x'], out=y['x'])"}, "modifies the outputs"),
        ({"transform": "def split(self, item, _): item['x'] += 1; return Halves(item['x'])"}, "modifies its item"),
        (
            {"transform": "x = np.zeros(4); split = lambda s, item, _: Halves(np.add(item['x'], 0, out=s.x))"},
            "others in flight",
        ),
        ({"className": "Batched", "batched": True, "axis": 0}, "alone than in a batch"),
    ],
)
def test_conformance_check_finds_broken_transform(fault: dict, message: str, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=message):
        check_code(tmp_path, **fault)


PHOTOS = [{"image": encode_photo(make_photo(width, 30, seed=width))} for width in (20, 50)]


@pytest.mark.parametrize("outputs", [[BOXES], declare_mask(3, 16, 16)], ids=["boxes", "mask"])
@pytest.mark.parametrize("name", ["Photo", "Flips", "SlidingWindows"])
def test_built_in_transform_conforms(name: str, outputs: list[dict]) -> None:
    inputs = [TensorSpec.model_validate(declare_image(16, 16, 3))]
    specs = [TensorSpec.model_validate(output) for output in outputs]
    check_transform(name, inputs, specs, items=PHOTOS if name == "Photo" else ())


def test_photo_keeps_the_outputs_of_a_classifier() -> None:
    inputs = [TensorSpec.model_validate(declare_image(16, 16, 3))]
    check_transform("Photo", inputs, [TensorSpec.model_validate(SCORES)], items=PHOTOS)
