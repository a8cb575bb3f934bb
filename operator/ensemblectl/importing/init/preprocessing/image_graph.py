"""Builds and writes the ONNX graphs that preprocess images for `init --image`."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ensemble_runtime.config.model_description import ImagePreprocessing
from ensemble_runtime.errors import ModelUnavailableError
from ensemblectl.util.choices import DECLARED_GRAPH_SUFFIX, MEAN_AND_STD, Normalization

_GRAPH_FILE_NAME = re.compile(r"prepare-image-\d+x\d+-[a-z0-9-]+\.onnx")
_LUMA_WEIGHTS = (19595 / 2**16, 38470 / 2**16, 7471 / 2**16)
"""Pillow's weights of red, green and blue. Their sums with 8-bit values are exact in FP32."""

_Statistics = tuple[tuple[float, ...], tuple[float, ...]]


class _GraphBuilder:
    """Collects the nodes and initializers of a preprocessing graph. Their order and names determine its digest."""

    def __init__(self, image_channels: int, channels: int) -> None:
        self._image_channels = image_channels
        self.channels = channels
        self._nodes: list[tuple[str, list[str], str, dict[str, Any]]] = []
        self._constants: list[tuple[str, Any, str]] = []

    def add(self, operator: str, inputs: list[str], output: str, **attributes: Any) -> None:
        """Add a node."""
        self._nodes.append((operator, inputs, output, attributes))

    def add_constants(self, dtype: str, **constants: Any) -> None:
        """Add initializers of one numpy dtype."""
        self._constants += [(name, values, dtype) for name, values in constants.items()]

    def serialize(self, shape: Sequence[int]) -> bytes:
        """Return the model that computes `pixels` of this row shape from `image`."""
        import numpy as np
        from onnx import TensorProto, helper, numpy_helper

        graph = helper.make_graph(
            [helper.make_node(name, inputs, [output], **options) for name, inputs, output, options in self._nodes],
            "image",
            [
                helper.make_tensor_value_info(
                    "image", TensorProto.UINT8, ["rows", "height", "width", self._image_channels]
                )
            ],
            [helper.make_tensor_value_info("pixels", TensorProto.FLOAT, ["rows", *shape])],
            [numpy_helper.from_array(np.array(values, dtype), name) for name, values, dtype in self._constants],
        )
        model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 18)], ir_version=8)
        content: bytes = model.SerializeToString(deterministic=True)
        return content


def _convert_to_gray(graph: _GraphBuilder, output: str) -> None:
    """Convert RGB as Pillow's `convert("L")` does, including its rounding."""
    graph.add("Mul", ["rgb", "luma_weights"], "weighted")
    graph.add("ReduceSum", ["weighted", "channel_axis"], "luma")
    graph.add("Add", ["luma", "half"], "raised")
    graph.add("Floor", ["raised"], output)
    graph.add_constants("float32", luma_weights=[[[weight]] for weight in _LUMA_WEIGHTS], half=0.5)
    graph.add_constants("int64", channel_axis=[1])


def _resize(graph: _GraphBuilder, height: int, width: int, output: str, **attributes: Any) -> None:
    """Resize the whole image without preserving its aspect ratio."""
    # Pass the full size: ONNX Runtime moves a Transpose incorrectly past a Resize that has `axes`.
    graph.add("Shape", ["colours"], "rows", start=0, end=1)
    graph.add("Concat", ["rows", "plane"], "size", axis=0)
    graph.add("Resize", ["colours", "", "", "size"], output, antialias=1, **attributes)
    graph.add_constants("int64", plane=[graph.channels, height, width])


def _resize_as_published(graph: _GraphBuilder, images: ImagePreprocessing) -> None:
    """Resize as the publisher's code does, including its rounding to 8-bit values."""
    attributes = {"mode": "cubic", "cubic_coeff_a": -0.5} if images.cubic else {"mode": "linear"}
    if images.resized is not None:
        _resize(graph, *images.resized, "all", **attributes)
        _crop_fixed_center(graph, images, images.resized)
    elif images.shortest is None:
        _resize(graph, images.height, images.width, "smooth", **attributes)
    else:
        _resize_and_center_crop(graph, images, **attributes)
    graph.add("Round", ["smooth"], "whole")
    graph.add("Clip", ["whole", "black", "white"], "scaled")
    graph.add_constants("float32", black=0, white=255)


def _crop_fixed_center(graph: _GraphBuilder, images: ImagePreprocessing, resized: tuple[int, int]) -> None:
    round_offset = round if images.halves_to_even else int
    top = round_offset((resized[0] - images.height) / 2)
    left = round_offset((resized[1] - images.width) / 2)
    graph.add("Slice", ["all", "begin", "end", "axes"], "smooth")
    graph.add_constants("int64", begin=[top, left], end=[top + images.height, left + images.width], axes=[2, 3])


def _resize_and_center_crop(graph: _GraphBuilder, images: ImagePreprocessing, **attributes: Any) -> None:
    """Resize the shorter side to `images.shortest`, keeping the aspect ratio, and crop the centre."""
    from onnx import TensorProto

    graph.add("Shape", ["colours"], "rows", start=0, end=2)
    graph.add("Shape", ["colours"], "given", start=2, end=4)
    graph.add("ReduceMin", ["given"], "shorter")
    graph.add("Mul", ["given", "shortest"], "product")
    graph.add("Div", ["product", "shorter"], "sides")
    graph.add("Concat", ["rows", "sides"], "size", axis=0)
    graph.add("Resize", ["colours", "", "", "size"], "all", antialias=1, **attributes)
    graph.add("Sub", ["sides", "kept"], "margins")
    if images.halves_to_even:
        graph.add("Cast", ["margins"], "both", to=TensorProto.FLOAT)
        graph.add("Div", ["both", "two"], "one")
        graph.add("Round", ["one"], "rounded")
        graph.add("Cast", ["rounded"], "begin", to=TensorProto.INT64)
    else:
        graph.add("Div", ["margins", "two"], "begin")
    graph.add("Add", ["begin", "kept"], "end")
    graph.add("Slice", ["all", "begin", "end", "plane"], "smooth")
    graph.add_constants("int64", shortest=[images.shortest], kept=[images.height, images.width])
    graph.add_constants("float32" if images.halves_to_even else "int64", two=[2])
    graph.add_constants("int64", plane=[2, 3])


@dataclass(frozen=True)
class ImageGraph:
    """An ONNX graph that resizes, normalizes and transposes images for one model."""

    height: int
    width: int
    trained_with: Normalization | ImagePreprocessing
    """A normalization, or the complete published preprocessing."""
    channels_last: bool
    resizes: bool = True
    """False if the images already have the model's size, because the transform Photo has resized them."""
    channels: int = 3
    """The model's channels: 3 for RGB, or 1 for grayscale."""
    image_channels: int = 3
    """The channels of the graph's input. A grayscale model gets RGB images if other members need them."""
    replaces_published: bool = False
    """Whether `--normalize` overrides the preprocessing in the model's files."""

    @property
    def statistics(self) -> _Statistics:
        """The mean and the standard deviation of each channel, for pixel values from 0 to 1."""
        if isinstance(self.trained_with, Normalization):
            return MEAN_AND_STD[self.trained_with]
        return self.trained_with.mean, self.trained_with.deviation

    @property
    def is_bgr(self) -> bool:
        """Whether the graph reverses the channels."""
        return self.channels == 3 and isinstance(self.trained_with, ImagePreprocessing) and self.trained_with.is_bgr

    @property
    def file(self) -> str:
        """The file name, which encodes all parameters."""
        channels_last = "-channels-last" if self.channels_last else ""
        steps = (
            _preprocessing_slug(self.trained_with) if self.resizes else f"normalize-{_name_statistics(self.statistics)}"
        )
        colors = "-bgr" if self.is_bgr else ""
        if self.channels == 1:
            colors = "-gray" if self.image_channels == 1 else "-rgb-to-gray"
        suffix = DECLARED_GRAPH_SUFFIX if self.replaces_published else ".onnx"
        return f"prepare-image-{self.height}x{self.width}-{steps}{colors}{channels_last}{suffix}"

    def content(self) -> bytes:
        """Serialize the graph deterministically."""
        import numpy as np
        from onnx import TensorProto

        graph, size = _GraphBuilder(self.image_channels, self.channels), (self.height, self.width)
        graph.add("Cast", ["image"], "fractions", to=TensorProto.FLOAT)
        planes = "colours" if self.resizes else "scaled"
        converts_to_gray = self.channels < self.image_channels
        graph.add("Transpose", ["fractions"], "rgb" if converts_to_gray else planes, perm=[0, 3, 1, 2])
        if converts_to_gray:
            _convert_to_gray(graph, planes)
        if self.resizes:
            self._add_resizing(graph)
        mean, deviation = 255 * np.array(self.statistics, np.float32).reshape(2, 3, 1, 1)[:, : self.channels]
        graph.add_constants("float32", mean=mean, deviation=deviation)
        if self.is_bgr:
            graph.add("Gather", ["scaled", "order"], "reversed", axis=1)
            graph.add_constants("int64", order=[2, 1, 0])
        graph.add("Sub", ["reversed" if self.is_bgr else "scaled", "mean"], "centred")
        graph.add("Div", ["centred", "deviation"], "planes" if self.channels_last else "pixels")
        if self.channels_last:
            graph.add("Transpose", ["planes"], "pixels", perm=[0, 2, 3, 1])
        return graph.serialize((*size, self.channels) if self.channels_last else (self.channels, *size))

    def _add_resizing(self, graph: _GraphBuilder) -> None:
        if isinstance(self.trained_with, Normalization):
            _resize(graph, self.height, self.width, "scaled", mode="linear")
        else:
            _resize_as_published(graph, self.trained_with)


def _preprocessing_slug(trained_with: Normalization | ImagePreprocessing) -> str:
    """Describe the resizing, cropping and normalization for use in a file name."""
    if isinstance(trained_with, Normalization):
        return trained_with
    before_crop = trained_with.shortest or "x".join(map(str, trained_with.resized or ()))
    parts = (
        f"of-{before_crop}" if before_crop else "whole",
        "even" if trained_with.halves_to_even else "",
        "cubic" if trained_with.cubic else "linear",
        _name_statistics((trained_with.mean, trained_with.deviation)),
    )
    return "-".join(filter(None, parts))


def _name_statistics(statistics: _Statistics) -> str:
    known = next((name for name, values in MEAN_AND_STD.items() if values == statistics), None)
    return known or hashlib.sha256(repr(statistics).encode()).hexdigest()[:8]


def is_image_graph(path: Path) -> bool:
    """Return whether a file is a generated preprocessing graph rather than a member."""
    return _GRAPH_FILE_NAME.fullmatch(path.name) is not None


def write_graphs(graphs: Iterable[ImageGraph], folder: Path) -> None:
    """Write the graphs that do not exist yet; never overwrite a file.

    Raises:
        ModelUnavailableError: A different file has the same name, or the folder is not writable.
    """
    for graph in dict.fromkeys(graphs):
        path, content = folder / graph.file, graph.content()
        try:
            if path.exists() and path.read_bytes() == content:
                continue
            with path.open("xb") as file:
                file.write(content)
        except FileExistsError as error:
            raise ModelUnavailableError(f"{path}: a different file with this name exists; move or delete it") from error
        except OSError as error:
            raise ModelUnavailableError(f"{path}: {error.strerror}") from error


def graph_digest(graph: ImageGraph) -> str:
    """Return the SHA-256 digest of the graph's file."""
    return hashlib.sha256(graph.content()).hexdigest()
