"""Server-side preprocessing for `init --image` and `init --text`: ONNX image graphs and tokenizers."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.init.signature import EnsembleSignature, infer_precision, infer_signature
from ensemble_operator.cli.init.tensors import NO_HINTS, Hints, InspectedModel
from ensemble_operator.cli.options import MEAN_AND_STD, Normalization
from ensemble_runtime.config import Datatype
from ensemble_runtime.config.model_description import ChannelValues, ImagePreprocessing, SampleOutput, TensorSignature
from ensemble_runtime.errors import ManifestError, ModelInvalidError, ModelUnavailableError

if TYPE_CHECKING:
    from numpy.typing import NDArray

_GRAPH_FILE_NAME = re.compile(r"prepare-image-\d+x\d+-[a-z0-9-]+\.onnx")
_TEXT_INPUT = TensorSignature(name="text", datatype=Datatype.BYTES, shape=(-1, 1))
_TEXT_COMMENTS: dict[tuple[int, ...], str] = {
    (1,): "truncated to maxLength tokens; shape [2] takes pairs of texts",
    (2,): "a pair of texts, truncated to maxLength tokens in total",
}


@dataclass(frozen=True)
class _Subgraph:
    """ONNX nodes and initializers that compute `scaled` from `colours`."""

    nodes: Sequence[Any]
    constants: Mapping[str, NDArray[Any]]


def _resize(height: int, width: int, *, scaled: str = "scaled", **attributes: Any) -> _Subgraph:
    """Resize the whole image without preserving its aspect ratio."""
    import numpy as np
    from onnx import helper

    nodes = [
        # Pass the full size: ONNX Runtime moves a Transpose incorrectly past a Resize that has `axes`.
        helper.make_node("Shape", ["colours"], ["rows"], start=0, end=1),
        helper.make_node("Concat", ["rows", "plane"], ["size"], axis=0),
        helper.make_node(
            "Resize", ["colours", "", "", "size"], [scaled], **{"mode": "linear", "antialias": 1, **attributes}
        ),
    ]
    return _Subgraph(nodes, {"plane": np.array([3, height, width], np.int64)})


def _rescale_preprocessing(images: ImagePreprocessing, height: int, width: int) -> ImagePreprocessing:
    """Adapt published preprocessing to another input size, keeping the crop ratio."""
    if images.shortest is None:
        return images.model_copy(update={"height": height, "width": width})
    shortest = images.shortest * min(height, width) // min(images.height, images.width)
    return images.model_copy(update={"height": height, "width": width, "shortest": shortest})


def _resize_as_published(images: ImagePreprocessing) -> _Subgraph:
    """Resize as the publisher's code does, including its rounding to 8-bit values."""
    import numpy as np
    from onnx import helper

    attributes = {"mode": "cubic", "cubic_coeff_a": -0.5} if images.cubic else {"mode": "linear"}
    if images.shortest is None:
        scaling = _resize(images.height, images.width, scaled="smooth", **attributes)
    else:
        scaling = _resize_and_center_crop(images, images.shortest, attributes)
    nodes = [
        helper.make_node("Round", ["smooth"], ["whole"]),
        helper.make_node("Clip", ["whole", "black", "white"], ["scaled"]),
    ]
    ends = {"black": np.array(0, np.float32), "white": np.array(255, np.float32)}
    return _Subgraph([*scaling.nodes, *nodes], {**scaling.constants, **ends})


def _resize_and_center_crop(images: ImagePreprocessing, shortest: int, attributes: Mapping[str, Any]) -> _Subgraph:
    """Resize the shorter side to `shortest`, keeping the aspect ratio, and crop the centre."""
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
        helper.make_node("Resize", ["colours", "", "", "size"], ["all"], antialias=1, **attributes),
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
        from onnx import TensorProto, helper, numpy_helper

        preprocessing = self.trained_with
        mean, deviation = (np.array(values, np.float32) for values in _mean_and_std(preprocessing))
        scaling = (
            _resize(self.height, self.width)
            if isinstance(preprocessing, Normalization)
            else _resize_as_published(preprocessing)
        )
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
    """Describe the resizing, cropping and normalization for use in a file name."""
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
        found = ", ".join(f"'{x.name}' {x.datatype or ''} {list((x.shape or ())[1:])}" for x in model.inputs)
        raise ModelInvalidError(
            f"{model.file}: --image requires a model with one float input of shape [3, height, width] "
            f"or [height, width, 3]; this one takes {found}"
        )
    channels_last = row[0] != 3
    image = TensorSignature(name="image", datatype=Datatype.UINT8, shape=(-1, size, size, 3))
    signature = model.signature.model_copy(update={"inputs": (image,)})
    sample = model.sample.model_copy(update={"inputs": (image.shape,), "max_length": None})
    graph = _choose_graph(model, row[:2] if channels_last else row[1:], size, normalize, channels_last)
    return replace(model, signature=signature, sample=sample), graph


def _choose_graph(
    model: InspectedModel, model_size: Sequence[int], size: int, normalize: Normalization | None, channels_last: bool
) -> ImageGraph:
    preprocessing = model.images
    if normalize is None and preprocessing is None:
        raise ModelInvalidError(
            f"{model.file}: its preprocessing is unknown, because there is no preprocessor_config.json beside it; "
            "pass --normalize"
        )
    if normalize is None and preprocessing is not None:
        height, width = (
            published if own == -1 else own
            for own, published in zip(model_size, (preprocessing.height, preprocessing.width), strict=True)
        )
        return ImageGraph(height, width, _rescale_preprocessing(preprocessing, height, width), channels_last)
    if size == -1 and -1 in model_size:
        raise ModelInvalidError(f"{model.file}: the model has no fixed image size; choose one with --image N")
    height, width = (size if own == -1 else own for own in model_size)
    assert normalize is not None
    return ImageGraph(height, width, normalize, channels_last)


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
    if any(not _is_token_input(tensor) for tensor in model.inputs):
        found = ", ".join(f"'{x.name}' {x.datatype or ''} {list((x.shape or ())[1:])}" for x in model.inputs)
        raise ModelInvalidError(
            f"{model.file}: --text requires a model whose inputs are token ids of shape [-1]; this one takes {found}"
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
    signature = model.signature.model_copy(update={"inputs": (_TEXT_INPUT,)})
    sample = model.sample.model_copy(update={"inputs": (_TEXT_INPUT.shape,), "outputs": outputs, "max_length": None})
    return replace(model, signature=signature, sample=sample)


def _is_token_input(tensor: TensorSignature) -> bool:
    is_integer = tensor.datatype in (Datatype.INT32, Datatype.INT64)
    return is_integer and (tensor.shape or ())[1:] == (-1,)


def _mask_per_token_output(output: SampleOutput) -> SampleOutput:
    """Mark a per-token output as unusable; return other outputs unchanged."""
    if output.shape is None or -1 not in output.shape[1:]:
        return output
    return output.model_copy(update={"datatype": None, "shape": None, "kind": "one value per token"})
