"""Server-side preprocessing for `init --image` and `init --text`: ONNX image graphs and tokenizers."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ensemble_operator.cli.init.signature import EnsembleSignature, infer_precision, infer_signature
from ensemble_operator.cli.init.tensors import NO_HINTS, Hints, InspectedModel
from ensemble_operator.cli.options import MEAN_AND_STD, Normalization
from ensemble_runtime.config import Datatype
from ensemble_runtime.config.model_description import ImagePreprocessing, SampleOutput, TensorSignature
from ensemble_runtime.errors import ManifestError, ModelInvalidError, ModelUnavailableError

_GRAPH_FILE_NAME = re.compile(r"prepare-image-\d+x\d+-[a-z0-9-]+\.onnx")
_TEXT_INPUT = TensorSignature(name="text", datatype=Datatype.BYTES, shape=(-1, 1))
_TEXT_COMMENTS: dict[tuple[int, ...], str] = {
    (1,): "truncated to maxLength tokens; shape [2] takes pairs of texts",
    (2,): "a pair of texts, truncated to maxLength tokens in total",
}


class _GraphBuilder:
    """Collects the nodes and initializers of a preprocessing graph. Their order and names determine its digest."""

    def __init__(self) -> None:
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
            [helper.make_tensor_value_info("image", TensorProto.UINT8, ["rows", "height", "width", 3])],
            [helper.make_tensor_value_info("pixels", TensorProto.FLOAT, ["rows", *shape])],
            [numpy_helper.from_array(np.array(values, dtype), name) for name, values, dtype in self._constants],
        )
        model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 18)], ir_version=8)
        content: bytes = model.SerializeToString(deterministic=True)
        return content


def _resize(graph: _GraphBuilder, height: int, width: int, output: str, **attributes: Any) -> None:
    """Resize the whole image without preserving its aspect ratio."""
    # Pass the full size: ONNX Runtime moves a Transpose incorrectly past a Resize that has `axes`.
    graph.add("Shape", ["colours"], "rows", start=0, end=1)
    graph.add("Concat", ["rows", "plane"], "size", axis=0)
    graph.add("Resize", ["colours", "", "", "size"], output, antialias=1, **attributes)
    graph.add_constants("int64", plane=[3, height, width])


def _resize_as_published(graph: _GraphBuilder, images: ImagePreprocessing) -> None:
    """Resize as the publisher's code does, including its rounding to 8-bit values."""
    attributes = {"mode": "cubic", "cubic_coeff_a": -0.5} if images.cubic else {"mode": "linear"}
    if images.shortest is None:
        _resize(graph, images.height, images.width, "smooth", **attributes)
    else:
        _resize_and_center_crop(graph, images, **attributes)
    graph.add("Round", ["smooth"], "whole")
    graph.add("Clip", ["whole", "black", "white"], "scaled")
    graph.add_constants("float32", black=0, white=255)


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

    @property
    def file(self) -> str:
        """The file name, which encodes all parameters."""
        channels_last = "-channels-last" if self.channels_last else ""
        return f"prepare-image-{self.height}x{self.width}-{_preprocessing_slug(self.trained_with)}{channels_last}.onnx"

    def content(self) -> bytes:
        """Serialize the graph deterministically."""
        import numpy as np
        from onnx import TensorProto

        graph, size = _GraphBuilder(), (self.height, self.width)
        graph.add("Cast", ["image"], "fractions", to=TensorProto.FLOAT)
        graph.add("Transpose", ["fractions"], "colours", perm=[0, 3, 1, 2])
        if isinstance(self.trained_with, Normalization):
            _resize(graph, *size, "scaled", mode="linear")
            statistics = MEAN_AND_STD[self.trained_with]
        else:
            _resize_as_published(graph, self.trained_with)
            statistics = self.trained_with.mean, self.trained_with.deviation
        mean, deviation = 255 * np.array(statistics, np.float32).reshape(2, 3, 1, 1)
        graph.add_constants("float32", mean=mean, deviation=deviation)
        graph.add("Sub", ["scaled", "mean"], "centred")
        graph.add("Div", ["centred", "deviation"], "planes" if self.channels_last else "pixels")
        if self.channels_last:
            graph.add("Transpose", ["planes"], "pixels", perm=[0, 2, 3, 1])
        return graph.serialize((*size, 3) if self.channels_last else (3, *size))


def _preprocessing_slug(trained_with: Normalization | ImagePreprocessing) -> str:
    """Describe the resizing, cropping and normalization for use in a file name."""
    if isinstance(trained_with, Normalization):
        return trained_with
    numbers = trained_with.mean, trained_with.deviation
    known = next((name for name, values in MEAN_AND_STD.items() if values == numbers), None)
    parts = (
        f"of-{trained_with.shortest}" if trained_with.shortest else "whole",
        "even" if trained_with.halves_to_even else "",
        "cubic" if trained_with.cubic else "linear",
        known or hashlib.sha256(repr(numbers).encode()).hexdigest()[:8],
    )
    return "-".join(filter(None, parts))


def is_image_graph(path: Path) -> bool:
    """Return whether a file is a generated preprocessing graph rather than a member."""
    return _GRAPH_FILE_NAME.fullmatch(path.name) is not None


def infer_image_signature(
    models: Sequence[InspectedModel], size: int, normalize: Normalization | None, hints: Hints = NO_HINTS
) -> tuple[EnsembleSignature, tuple[ImageGraph, ...]]:
    """Infer the signature of an image ensemble, and the preprocessing graph of each model.

    Args:
        size: Height and width of the input images; -1 accepts any size.
        normalize: Normalization for all models; by default each model's published one.
        hints: The options that override the evidence.

    Raises:
        ModelInvalidError: A model does not accept RGB images, its preprocessing is unknown, or the models are
            incompatible.
    """
    wrapped = [_with_image_input(model, size, normalize) for model in models]
    inferred = infer_signature([model for model, _ in wrapped], hints)
    comment = "any size up to maxLength" if size == -1 else "shape [-1, -1, 3] accepts any size"
    image = replace(inferred.inputs[0], comment=f"RGB from 0 to 255; {comment}")
    overrides = tuple(replace(o, precision=infer_precision(m)) for o, m in zip(inferred.overrides, models, strict=True))
    return replace(inferred, inputs=(image,), overrides=overrides), tuple(graph for _, graph in wrapped)


def _with_image_input(
    model: InspectedModel, size: int, normalize: Normalization | None
) -> tuple[InspectedModel, ImageGraph]:
    """Return the model with a raw image as its input, and the graph that preprocesses that image.

    Raises:
        ModelInvalidError: The model does not accept RGB images, or its preprocessing is unknown.
    """
    shapes = [tensor.shape or () for tensor in model.inputs]
    row = shapes[0][1:] if len(shapes) == 1 else ()
    is_float = str(model.inputs[0].datatype or Datatype.FP32).startswith("FP")
    if len(row) != 3 or 3 not in (row[0], row[2]) or not is_float:
        raise ModelInvalidError(
            f"{model.file}: --image requires a model with one float input of shape [3, height, width] "
            f"or [height, width, 3]; this one takes {_format_inputs(model)}"
        )
    channels_last = row[0] != 3
    image = TensorSignature(name="image", datatype=Datatype.UINT8, shape=(-1, size, size, 3))
    graph = _choose_graph(model, row[:2] if channels_last else row[1:], size, normalize, channels_last)
    return _with_input(model, image), graph


def _choose_graph(
    model: InspectedModel, model_size: Sequence[int], size: int, normalize: Normalization | None, channels_last: bool
) -> ImageGraph:
    if normalize is not None:
        if size == -1 and -1 in model_size:
            raise ModelInvalidError(f"{model.file}: the model has no fixed image size; choose one with --image N")
        height, width = (size if own == -1 else own for own in model_size)
        return ImageGraph(height, width, normalize, channels_last)
    if (images := model.images) is None:
        raise ModelInvalidError(
            f"{model.file}: its preprocessing is unknown, because there is no preprocessor_config.json beside it; "
            "pass --normalize"
        )
    published = images.height, images.width
    height, width = (side if own == -1 else own for own, side in zip(model_size, published, strict=True))
    shortest = images.shortest and images.shortest * min(height, width) // min(published)  # keeps the crop ratio
    resized = images.model_copy(update={"height": height, "width": width, "shortest": shortest})
    return ImageGraph(height, width, resized, channels_last)


def _with_input(model: InspectedModel, tensor: TensorSignature) -> InspectedModel:
    """Return a model as it appears behind a preprocessor with this input."""
    model = model.model_copy(update={"signature": model.signature.model_copy(update={"inputs": (tensor,)})})
    return model.with_sample(inputs=(tensor.shape,), max_length=None)


def _format_inputs(model: InspectedModel) -> str:
    return ", ".join(f"'{x.name}' {x.datatype or ''} {list((x.shape or ())[1:])}" for x in model.inputs)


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


def infer_text_signature(
    models: Sequence[InspectedModel], shapes: Mapping[str, Sequence[int]], hints: Hints = NO_HINTS
) -> EnsembleSignature:
    """Infer the signature of a text ensemble with server-side tokenization.

    Args:
        shapes: Shapes given by the user; the shape of `text` selects single texts or pairs.
        hints: The options that override the evidence.

    Raises:
        ManifestError: The shape of `text` is neither [1] nor [2].
        ModelInvalidError: A model has no token inputs or no tokenizer, or the models are incompatible.
    """
    inferred = infer_signature([_with_text_input(model) for model in models], hints)
    # Each member also truncates to its own limit.
    longest = max((model.sample.max_length for model in models if model.sample.max_length), default=None)
    shape = tuple(shapes.get("text", (2 if any(model.pairs for model in models) else 1,)))
    if shape not in _TEXT_COMMENTS:
        got = ",".join(map(str, shape))
        raise ManifestError(f"--shape: got text={got}, expected text=1, or text=2 for pairs of texts")
    text = replace(inferred.inputs[0], shape=shape, max_length=longest, comment=_TEXT_COMMENTS[shape])
    overrides = tuple(replace(o, precision=infer_precision(m)) for o, m in zip(inferred.overrides, models, strict=True))
    return replace(inferred, inputs=(text,), overrides=overrides)


def _with_text_input(model: InspectedModel) -> InspectedModel:
    """Return the model with text as its input.

    Raises:
        ModelInvalidError: The model has no token inputs, no tokenizer, or only per-token outputs.
    """
    if any(x.datatype not in (Datatype.INT32, Datatype.INT64) or (x.shape or ())[1:] != (-1,) for x in model.inputs):
        raise ModelInvalidError(
            f"{model.file}: --text requires a model whose inputs are token ids of shape [-1]; this one takes "
            f"{_format_inputs(model)}"
        )
    if model.tokenizer is None:
        raise ModelInvalidError(
            f"{model.file}: no tokenizer.json beside it; `AutoTokenizer.from_pretrained(...).save_pretrained(FOLDER)` "
            "writes it"
        )
    outputs = tuple(map(_mask_per_token_output, model.sample.outputs))
    if not any(output.datatype for output in outputs):
        raise ModelInvalidError(
            f"{model.file}: returns one output per token, which requires client-side tokenization; omit --text, or "
            "export the model with one output per text"
        )
    return _with_input(model, _TEXT_INPUT).with_sample(outputs=outputs)


def _mask_per_token_output(output: SampleOutput) -> SampleOutput:
    """Mark a per-token output as unusable; return other outputs unchanged."""
    if output.shape is None or -1 not in output.shape[1:]:
        return output
    return output.model_copy(update={"datatype": None, "shape": None, "kind": "one value per token"})
