"""Measures the time that combination takes for segmentation and for detection.

Run it with ``python -m benchmarks.serving.combination``.

Segmentation: five MONAI 3-D U-Nets run in ONNX Runtime on one core, and everything that follows the models is timed:
each member's softmax, mask and uncertainty map, and the ensemble's mean, mask and map. A real request also includes
transport, so the share is an upper bound. Detection: five members report the same 300 objects with errors of 5% of
their size, and ensemble-boxes fuses the same boxes for comparison.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import timeit
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.config import Combination, Member, TensorSpec
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.models.backends.wrappers import PostprocessedModel
from ensemble_runtime.models.combine.outputs import OutputRules, combine_outputs
from ensemble_runtime.models.combine.rules.base import ALL_ROWS, combine_at_once
from ensemble_runtime.models.members.loader import load_member

sys.path.append(str(Path(__file__).parents[2] / "tests"))
from support.detections import assert_same_boxes, fuse_with_reference, make_detections

MEMBERS, BOXES, CLASSES = 5, 300, 3
WEIGHTS = [1.0] * MEMBERS
VOLUME = (96, 96, 96)


def median_ms(call: Callable[[], object], repeats: int) -> float:
    """Return the median time of a call, after one warm-up call."""
    return 1000 * statistics.median(timeit.repeat(call, number=1, repeat=repeats + 1)[1:])


def make_combiner(outputs: list[TensorSpec], rule: str, values: list[list[Any]]) -> Callable[[], None]:
    """Return a function that combines one row into preallocated outputs, as the combiner process does."""
    rules, outs = OutputRules(outputs, Combination(rule=rule), WEIGHTS), [np.empty_like(each[0]) for each in values]

    def combine() -> None:
        for accumulator, out, members in zip(rules.accumulators, outs, values, strict=True):
            combine_at_once(accumulator, out, ALL_ROWS, members)
        rules.finish(outs, ALL_ROWS, values.__getitem__)

    return combine


def measure_detection() -> None:
    """Print the time of each box rule."""
    outputs = [TensorSpec(name="boxes", datatype="FP32", shape=(BOXES, 6), kind="Detection")]
    print("| classes | WeightedBoxesFusion, ms | NMS, ms | ensemble-boxes WBF, ms |\n| --- | --- | --- | --- |")
    for classes in (80, 10, 1):
        seen = make_detections(0, MEMBERS, BOXES, classes)
        (fused,) = combine_outputs(outputs, Combination(), WEIGHTS, [seen[:, None]])
        assert_same_boxes(fused[0], fuse_with_reference(seen)[:BOXES])
        times = [median_ms(make_combiner(outputs, rule, [list(seen[:, None])]), 200) for rule in ("Mean", "NMS")]
        reference = median_ms(partial(fuse_with_reference, seen), 5)
        print(f"| {classes} | {times[0]:.2f} | {times[1]:.2f} | {reference:.0f} |")


def measure_segmentation(folder: Path) -> None:
    """Print the time of the models and of the combination, for each set of outputs."""
    import torch
    from monai.networks.nets import UNet

    path, volume = folder / "unet.onnx", torch.randn(1, 1, *VOLUME)
    net = UNet(3, 1, CLASSES, (16, 32, 64, 128, 256), (2, 2, 2, 2), num_res_units=2, norm="batch").eval()
    torch.onnx.export(net, volume, path, input_names=["x"], output_names=["scores"], dynamo=False)
    member = Member(name="fold", model={"uri": path.as_uri(), "format": "ONNX"}, rows_interact=True)
    inputs = (TensorSpec(name="x", datatype="FP32", shape=(1, *VOLUME)),)
    declared = [
        TensorSpec(name="scores", datatype="FP32", shape=(CLASSES, *VOLUME), kind="Segmentation", predictions="Logits"),
        TensorSpec(name="mask", datatype="UINT8", shape=VOLUME, kind="Label", of="scores"),
        TensorSpec(name="uncertainty", datatype="FP32", shape=VOLUME, kind="Uncertainty", of="scores"),
    ]
    print("| outputs | models, ms | conversion in workers, ms | combiner, ms | share |\n|" + " --- |" * 5)
    for outputs in (declared[:1], declared[:2], declared):
        model = load_member(member, path, inputs, tuple(outputs), default_cpu_device())
        assert isinstance(model, PostprocessedModel)
        predict = partial(model.model.predict, [volume.numpy()])
        convert = partial(model.postprocess, predict())
        combine = make_combiner(
            outputs, "Mean", [list(each) for each in zip(*(convert() for _ in WEIGHTS), strict=True)]
        )
        times = MEMBERS * median_ms(predict, 3), MEMBERS * median_ms(convert, 9), median_ms(combine, 9)
        cells = [", ".join(spec.name for spec in outputs), *(f"{x:.0f}" for x in times)]
        print(f"| {' | '.join(cells)} | {sum(times[1:]) / sum(times):.1%} |")


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    measure_detection()
    with tempfile.TemporaryDirectory() as name:
        measure_segmentation(Path(name))
