"""Writes the ONNX graph that makes a member's input of an image: `members[].prepare`."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from ensemble_operator.cli.agreement import EnsembleSignature, InspectedModel
from ensemble_operator.cli.common_signature import infer_precision, infer_signature
from ensemble_operator.cli.image_scaling import _rescale_preprocessing, _resize, _resize_as_published
from ensemble_operator.cli.normalization import MEAN_AND_STD, Normalization
from ensemble_runtime.config import Datatype
from ensemble_runtime.config.model_description import ChannelValues, ImagePreprocessing, TensorSignature
from ensemble_runtime.errors import ModelInvalidError, ModelUnavailableError

_GRAPH_FILE_NAME = re.compile(r"prepare-image-\d+x\d+-[a-z0-9-]+\.onnx")


@dataclass(frozen=True)
class ImageGraph:
    """Scales images to a size, normalises them, and puts the colours where a model expects them."""

    height: int
    width: int
    trained_with: Normalization | ImagePreprocessing
    """What the pixels were; or all that the model's publisher did, which is then done here."""
    channels_last: bool

    @property
    def file(self) -> str:
        """Its name, which says all of it."""
        last = "-channels-last" if self.channels_last else ""
        return f"prepare-image-{self.height}x{self.width}-{_preprocessing_slug(self.trained_with)}{last}.onnx"

    def content(self) -> bytes:
        """The file: always the same bytes."""
        import numpy as np
        from onnx import TensorProto, helper, numpy_helper

        told = self.trained_with
        mean, deviation = (np.array(values, np.float32) for values in _mean_and_std(told))
        scaling = _resize(self.height, self.width) if isinstance(told, Normalization) else _resize_as_published(told)
        constants = {
            **scaling.constants,
            "mean": (255 * mean).reshape(3, 1, 1),
            "deviation": (255 * deviation).reshape(3, 1, 1),
        }
        planes = "planes" if self.channels_last else "pixels"
        nodes = [
            helper.make_node("Cast", ["image"], ["fractions"], to=TensorProto.FLOAT),
            helper.make_node("Transpose", ["fractions"], ["colours"], perm=[0, 3, 1, 2]),
            *scaling.nodes,
            helper.make_node("Sub", ["scaled", "mean"], ["centred"]),
            helper.make_node("Div", ["centred", "deviation"], [planes]),
        ]
        if self.channels_last:
            nodes.append(helper.make_node("Transpose", [planes], ["pixels"], perm=[0, 2, 3, 1]))
        size = [self.height, self.width]
        shape = ["rows", *size, 3] if self.channels_last else ["rows", 3, *size]
        graph = helper.make_graph(
            nodes,
            "image",
            [helper.make_tensor_value_info("image", TensorProto.UINT8, ["rows", "height", "width", 3])],
            [helper.make_tensor_value_info("pixels", TensorProto.FLOAT, shape)],
            [numpy_helper.from_array(values, name) for name, values in constants.items()],
        )
        model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 18)], ir_version=8)
        content: bytes = model.SerializeToString(deterministic=True)
        return content


def _mean_and_std(trained_with: Normalization | ImagePreprocessing) -> tuple[ChannelValues, ChannelValues]:
    if isinstance(trained_with, Normalization):
        return MEAN_AND_STD[trained_with]
    return trained_with.mean, trained_with.deviation


def _preprocessing_slug(trained_with: Normalization | ImagePreprocessing) -> str:
    """What the pixels were in a word, or as figures where there is none; and how a publisher scales and cuts."""
    if isinstance(trained_with, Normalization):
        return trained_with
    numbers = _mean_and_std(trained_with)
    known = next((name for name, values in MEAN_AND_STD.items() if values == numbers), None)
    parts = (
        f"of-{trained_with.shortest}" if trained_with.shortest else "whole",
        "even" if trained_with.halves_to_even else "",
        "cubic" if trained_with.cubic else "linear",
        known or hashlib.sha256(repr(numbers).encode()).hexdigest()[:8],
    )
    return "-".join(filter(None, parts))


def is_image_graph(path: Path) -> bool:
    """Whether a file among models is one that was written here, and no member."""
    return _GRAPH_FILE_NAME.fullmatch(path.name) is not None


def infer_image_signature(
    models: Sequence[InspectedModel], size: int, normalize: Normalization | None
) -> tuple[EnsembleSignature, tuple[ImageGraph, ...]]:
    """What models have in common that all take images, and the graph that makes each do so.

    Args:
        models: What they take themselves.
        size: Height and width of the images; -1: any.
        normalize: What all were trained with; by default what each one's publisher tells.

    Raises:
        ModelInvalidError: One takes no colour images, or does not tell which; or they cannot be one ensemble.
    """
    behind = [_with_image_input(model, size, normalize) for model in models]
    agreement = infer_signature([model for model, _ in behind])
    remark = "any size up to maxLength" if size == -1 else "with shape [-1, -1, 3] images of any size"
    image = replace(agreement.inputs[0], remark=f"RGB from 0 to 255; {remark}")
    overrides = tuple(
        replace(o, precision=infer_precision(m)) for o, m in zip(agreement.overrides, models, strict=True)
    )
    return replace(agreement, inputs=(image,), overrides=overrides), tuple(graph for _, graph in behind)


def _with_image_input(
    model: InspectedModel, size: int, normalize: Normalization | None
) -> tuple[InspectedModel, ImageGraph]:
    """A model as one that takes square images of a size, and the graph that makes it so.

    Raises:
        ModelInvalidError: It takes no colour images, or it is open what they were while it was trained.
    """
    shapes = [tensor.shape or () for tensor in model.inputs]
    row = shapes[0][1:] if len(shapes) == 1 else ()
    fractions = str(model.inputs[0].datatype or Datatype.FP32).startswith("FP")
    if len(row) != 3 or 3 not in (row[0], row[2]) or not fractions:
        found = ", ".join(f"'{x.name}' {x.datatype or ''} {list((x.shape or ())[1:])}" for x in model.inputs)
        raise ModelInvalidError(
            f"{model.file}: --image is for models of colour images, which take fractions of shape [3, height, width] "
            f"or [height, width, 3]; this one takes {found}"
        )
    last = row[0] != 3
    image = TensorSignature(name="image", datatype=Datatype.UINT8, shape=(-1, size, size, 3))
    signature = model.signature.model_copy(update={"inputs": (image,)})
    sample = model.sample.model_copy(update={"inputs": (image.shape,), "max_length": None})
    graph = _choose_graph(model, row[:2] if last else row[1:], size, normalize, last)
    return replace(model, signature=signature, sample=sample), graph


def _choose_graph(
    model: InspectedModel, taken: Sequence[int], size: int, normalize: Normalization | None, last: bool
) -> ImageGraph:
    told = model.images
    if normalize is None and told is None:
        raise ModelInvalidError(
            f"{model.file}: no preprocessor_config.json beside it tells what images it was trained with; say it with "
            "--normalize"
        )
    if normalize is None and told is not None:
        height, width = (
            usual if overrides == -1 else overrides
            for overrides, usual in zip(taken, (told.height, told.width), strict=True)
        )
        return ImageGraph(height, width, _rescale_preprocessing(told, height, width), last)
    if size == -1 and -1 in taken:
        raise ModelInvalidError(f"{model.file}: takes images of any size itself; say which it is to get: --image N")
    height, width = (size if overrides == -1 else overrides for overrides in taken)
    assert normalize is not None
    return ImageGraph(height, width, normalize, last)


def write_graphs(graphs: Iterable[ImageGraph], folder: Path) -> None:
    """Write those that are not there yet; nothing is overwritten.

    Raises:
        ModelUnavailableError: Another file has the name of one, or the folder cannot be written to.
    """
    for graph in dict.fromkeys(graphs):
        path, content = folder / graph.file, graph.content()
        try:
            if path.exists() and path.read_bytes() == content:
                continue
            with path.open("xb") as file:
                file.write(content)
        except FileExistsError as error:
            raise ModelUnavailableError(f"{path}: another file has this name, and is kept; move it away") from error
        except OSError as error:
            raise ModelUnavailableError(f"{path}: {error.strerror}") from error


def graph_digest(graph: ImageGraph) -> str:
    """SHA-256 of its file."""
    return hashlib.sha256(graph.content()).hexdigest()
