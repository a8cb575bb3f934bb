"""The ONNX backend: signatures, class names and example texts, read from the graph."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from ensemble_runtime.config import Datatype, Device, Member, Precision, TensorSpec
from ensemble_runtime.config.model_description import ModelEvidence, Signature, TensorSignature
from ensemble_runtime.data.storage.external_data import attach_external_data
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import NOT_A_MODEL, Array, Model, ModelBackend, UncheckedModel
from ensemble_runtime.models.backends.evidence import read_onnx_evidence
from ensemble_runtime.models.backends.onnx.batch_axis import BatchLayout, batch_first_shape, find_batch_axes

_FLOAT = 1  # onnx.TensorProto.DataType

_STRING = 8  # onnx.TensorProto.DataType
_VECTORIZERS = ("TfIdfVectorizer", "CountVectorizer")
"""Operators that accept arbitrary text."""

_DATATYPES = {  # keyed by onnx.TensorProto.DataType
    1: Datatype.FP32,
    2: Datatype.UINT8,
    3: Datatype.INT8,
    4: Datatype.UINT16,
    5: Datatype.INT16,
    6: Datatype.INT32,
    7: Datatype.INT64,
    8: Datatype.BYTES,
    9: Datatype.BOOL,
    10: Datatype.FP16,
    11: Datatype.FP64,
    12: Datatype.UINT32,
    13: Datatype.UINT64,
    16: Datatype.BF16,
}


class OnnxBackend(ModelBackend):
    """ONNX models, executed by ONNX Runtime. Reading a signature does not import ONNX Runtime."""

    def detect(self, path: Path) -> bool:
        """Return False: ONNX has no magic number, so `detect_format` tries it after all other formats."""
        return False

    def read_signature(self, path: Path) -> Signature:
        import onnx

        try:
            graph = onnx.load(path, load_external_data=False).graph
        except Exception as error:  # the exception class depends on the serialization that onnx infers
            hint = "; if it is ONNX, it is truncated or corrupt" if path.suffix == ".onnx" else ""
            raise ModelInvalidError(NOT_A_MODEL + hint) from error
        if not graph.output:
            raise ModelInvalidError(NOT_A_MODEL)
        weights = {tensor.name for tensor in graph.initializer} | {t.values.name for t in graph.sparse_initializer}
        classes, texts = _class_names(graph), _example_texts(graph)
        inputs = [
            _tensor_signature(value).model_copy(update={"examples": texts.get(value.name, ())})
            for value in graph.input
            if value.name not in weights
        ]
        outputs = [_tensor_signature(x).model_copy(update={"classes": classes.get(x.name, ())}) for x in graph.output]
        tensors = _with_batch_first([*inputs, *outputs])
        return Signature(format=self.name, inputs=tuple(tensors[: len(inputs)]), outputs=tuple(tensors[len(inputs) :]))

    def load(
        self,
        member: Member,
        path: Path,
        inputs: tuple[TensorSpec, ...],
        outputs: tuple[TensorSpec, ...],
        device: Device,
    ) -> Model:
        from ensemble_runtime.models.backends.onnx.model import OnnxModel, with_dynamic_batch

        arguments = member, path, inputs, outputs, device
        model = OnnxModel(*arguments, any_batch=False)
        return model if model.fixed_batch is None else with_dynamic_batch(model, arguments)

    def open_unchecked(self, path: Path, signature: Signature) -> UncheckedModel:
        import onnxruntime

        from ensemble_runtime.models.backends.onnx.graph import with_portable_locale
        from ensemble_runtime.models.backends.onnx.session import create_cpu_session, retry_with_extensions

        inputs = signature.inputs
        options = onnxruntime.SessionOptions()
        options.log_severity_level = 4
        graph = with_portable_locale(path) if any(x.datatype is Datatype.BYTES for x in inputs) else None
        model = str(path) if graph is None else graph.SerializeToString()
        with attach_external_data(path, options):  # in the cache, the weights are not beside the model
            session = retry_with_extensions(options, lambda: create_cpu_session(model, options))
        names = [output.name for output in session.get_outputs()]
        shapes = {tensor.name: tensor.shape for tensor in session.get_inputs()}
        input_shapes = []
        for tensor in inputs:
            shape = shapes[str(tensor.name)]
            if not shape:  # ONNX Runtime reports a scalar and an unknown rank alike
                is_scalar = len(tensor.shape or ()) == 1
                shape = () if is_scalar else None
            input_shapes.append(shape)
        layout = BatchLayout(find_batch_axes(input_shapes))

        def compute(batch: Sequence[Array]) -> Sequence[Any]:
            outputs: Sequence[Any] = session.run(names, {str(x.name): v for x, v in zip(inputs, batch, strict=True)})
            return outputs

        def run(batch: Sequence[Array]) -> list[tuple[str | None, Any]]:
            if not layout.has_output_axes:
                layout.probe_output_axes(compute, batch)
            return list(zip(names, layout.run(compute, batch), strict=True))

        return run

    def read_evidence(self, path: Path) -> ModelEvidence:
        from ensemble_runtime.models.backends.onnx.graph import read_graph

        return read_onnx_evidence(read_graph(path))

    def read_lowest_precision(self, path: Path) -> Precision:
        from ensemble_runtime.models.backends.onnx.graph import find_lowest_precision

        return find_lowest_precision(path)

    def architecture_parts(self, path: Path) -> Iterable[bytes]:
        from ensemble_runtime.models.backends.onnx.graph import architecture_parts

        return architecture_parts(path)


def _with_batch_first(tensors: Sequence[TensorSignature]) -> list[TensorSignature]:
    """Return the tensors with their batch axis moved to the front."""
    axes = find_batch_axes([tensor.shape for tensor in tensors])
    return [
        tensor if tensor.shape is None else tensor.model_copy(update={"shape": batch_first_shape(tensor.shape, axis)})
        for tensor, axis in zip(tensors, axes, strict=True)
    ]


def _tensor_signature(value: Any) -> TensorSignature:
    if value.type.WhichOneof("value") != "tensor_type":
        return TensorSignature(name=value.name, kind=_describe_type(value.type))
    tensor = value.type.tensor_type
    shape = None
    if tensor.HasField("shape"):
        shape = tuple(dim.dim_value if dim.dim_value > 0 else -1 for dim in tensor.shape.dim)
    datatype = _DATATYPES.get(tensor.elem_type)
    kind = None if datatype else _describe_type(value.type)
    return TensorSignature(name=value.name, datatype=datatype, shape=shape, kind=kind)


def _describe_type(kind: Any) -> str:
    """Describe an ONNX type in words, e.g. `a sequence of maps`."""
    import onnx

    match kind.WhichOneof("value"):
        case "tensor_type":
            name = onnx.TensorProto.DataType.Name(kind.tensor_type.elem_type).lower()
            return "text" if name == "string" else f"a tensor of {name}"
        case "sequence_type":
            inner = _describe_type(kind.sequence_type.elem_type)
            return "a sequence of " + ("maps" if inner == "a map" else inner.removeprefix("a "))
        case "map_type":
            return "a map"
        case other:
            return str(other)


def _class_names(graph: Any) -> dict[str, tuple[str, ...]]:
    """Return the class names that scikit-learn-style exporters write into a graph, by output name.

    A ZipMap output has its own labels. A score tensor gets those of the graph's only classifier or ArgMax lookup.
    """
    found = {node.output[0]: names for node in graph.node if node.op_type == "ZipMap" for names in _node_labels(node)}
    classifiers = {names for node in graph.node if node.op_type.endswith("Classifier") for names in _node_labels(node)}
    classifiers |= set(_argmax_labels(graph))
    if len(classifiers) == 1:
        (names,) = classifiers
        for value in graph.output:
            shape = value.type.tensor_type.shape.dim
            if value.type.tensor_type.elem_type == _FLOAT and len(shape) == 2 and shape[1].dim_value == len(names):
                found.setdefault(value.name, names)
    return found


def _argmax_labels(graph: Any) -> Iterator[tuple[str, ...]]:
    """Yield the label tables that are indexed by an ArgMax, as in scikit-learn's MLPs."""
    axes = {output for node in graph.node if node.op_type == "ArgMax" for output in node.output}
    tensors = {tensor.name: tensor for tensor in graph.initializer}
    for node in graph.node:
        if node.op_type == "ArrayFeatureExtractor" and node.input[0] in tensors and node.input[1] in axes:
            labels = tensors[node.input[0]]
            texts = (x.decode(errors="replace") for x in labels.string_data)
            yield tuple(texts) or tuple(map(str, labels.int32_data or labels.int64_data))


def _node_labels(node: Any) -> Iterator[tuple[str, ...]]:
    for attribute in node.attribute:
        if attribute.name.startswith("classlabels") and (attribute.ints or attribute.strings):
            yield tuple(x.decode(errors="replace") for x in attribute.strings) or tuple(map(str, attribute.ints))


def _example_texts(graph: Any) -> dict[str, tuple[str, ...]]:
    """Return one known category per column of each categorical text input; encoders reject unknown categories."""
    examples = {}
    for value in graph.input:
        if value.type.tensor_type.elem_type != _STRING:
            continue
        if categories := tuple(_encoder_categories(graph, value.name)):
            examples[value.name] = categories
    return examples


def _encoder_categories(graph: Any, name: str) -> Iterator[str]:
    """Yield one category of each encoder that reads an input. Graph order is column order."""
    reached = {name}
    for node in graph.node:
        if reached.isdisjoint(node.input) or node.op_type in _VECTORIZERS:
            continue
        categories = [text for attribute in node.attribute for text in _categories(attribute) if text]
        if categories:
            yield categories[0].decode(errors="replace")
        else:
            reached.update(node.output)


def _categories(attribute: Any) -> list[bytes]:
    if attribute.name in ("cats_strings", "keys_strings"):
        return list(attribute.strings)
    return list(attribute.t.string_data) if attribute.name == "keys_tensor" else []
