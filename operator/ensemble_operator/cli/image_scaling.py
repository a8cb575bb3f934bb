"""How images come to the size that a model takes, as nodes of an ONNX graph from `colours` to `scaled`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ensemble_runtime.config.model_description import ImagePreprocessing

if TYPE_CHECKING:
    from numpy.typing import NDArray


@dataclass(frozen=True)
class _Subgraph:
    """A part of a graph."""

    nodes: Sequence[Any]
    constants: Mapping[str, NDArray[Any]]


def _resize(height: int, width: int, *, scaled: str = "scaled", **how: Any) -> _Subgraph:
    """All of an image, squeezed where it has another form."""
    import numpy as np
    from onnx import helper

    nodes = [
        # The whole size: ONNX Runtime moves transpositions past a Resize, and not rightly past one with `axes`.
        helper.make_node("Shape", ["colours"], ["rows"], start=0, end=1),
        helper.make_node("Concat", ["rows", "plane"], ["size"], axis=0),
        helper.make_node("Resize", ["colours", "", "", "size"], [scaled], **{"mode": "linear", "antialias": 1, **how}),
    ]
    return _Subgraph(nodes, {"plane": np.array([3, height, width], np.int64)})


def _rescale_preprocessing(images: ImagePreprocessing, height: int, width: int) -> ImagePreprocessing:
    """The same for a model that was exported for another size: it sees as much of each image."""
    if images.shortest is None:
        return images.model_copy(update={"height": height, "width": width})
    shortest = images.shortest * min(height, width) // min(images.height, images.width)
    return images.model_copy(update={"height": height, "width": width, "shortest": shortest})


def _resize_as_published(images: ImagePreprocessing) -> _Subgraph:
    """What a publisher's own code does, up to single steps of 256: it rounds to such, as this does."""
    import numpy as np
    from onnx import helper

    how = {"mode": "cubic", "cubic_coeff_a": -0.5} if images.cubic else {"mode": "linear"}
    if images.shortest is None:
        scaling = _resize(images.height, images.width, scaled="smooth", **how)
    else:
        scaling = _resize_and_center_crop(images, images.shortest, how)
    nodes = [
        helper.make_node("Round", ["smooth"], ["whole"]),
        helper.make_node("Clip", ["whole", "black", "white"], ["scaled"]),
    ]
    ends = {"black": np.array(0, np.float32), "white": np.array(255, np.float32)}
    return _Subgraph([*scaling.nodes, *nodes], {**scaling.constants, **ends})


def _resize_and_center_crop(images: ImagePreprocessing, shortest: int, how: Mapping[str, Any]) -> _Subgraph:
    """The shorter side is scaled to a length, the other with it; then the middle is cut out."""
    import numpy as np
    from onnx import TensorProto, helper

    half = [helper.make_node("Div", ["margins", "two"], ["begin"])]
    if images.halves_to_even:
        half = [
            helper.make_node("Cast", ["margins"], ["both"], to=TensorProto.FLOAT),
            helper.make_node("Div", ["both", "two"], ["one"]),
            helper.make_node("Round", ["one"], ["rounded"]),
            helper.make_node("Cast", ["rounded"], ["begin"], to=TensorProto.INT64),
        ]
    nodes = [
        helper.make_node("Shape", ["colours"], ["rows"], start=0, end=2),
        helper.make_node("Shape", ["colours"], ["given"], start=2, end=4),
        helper.make_node("ReduceMin", ["given"], ["shorter"]),
        helper.make_node("Mul", ["given", "shortest"], ["product"]),
        helper.make_node("Div", ["product", "shorter"], ["sides"]),
        helper.make_node("Concat", ["rows", "sides"], ["size"], axis=0),
        helper.make_node("Resize", ["colours", "", "", "size"], ["all"], antialias=1, **how),
        helper.make_node("Sub", ["sides", "kept"], ["margins"]),
        *half,
        helper.make_node("Add", ["begin", "kept"], ["end"]),
        helper.make_node("Slice", ["all", "begin", "end", "plane"], ["smooth"]),
    ]
    constants = {
        "shortest": np.array([shortest], np.int64),
        "kept": np.array([images.height, images.width], np.int64),
        "two": np.array([2], np.float32 if images.halves_to_even else np.int64),
        "plane": np.array([2, 3], np.int64),
    }
    return _Subgraph(nodes, constants)
