"""Reads what a model file takes and puts out, without running the model, and without running code from the file.

ONNX and torch.export keep their graphs as data, which is read as such: neither ONNX Runtime nor torch is imported. A
TorchScript archive is read by torch, which knows the shapes of what was traced, and none of what was scripted.
"""

from __future__ import annotations

import json
import warnings
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.backends.onnx.backend import _class_names, _example_texts
from ensemble_runtime.backends.onnx.batch_axis import batch_first_shape, find_batch_axes
from ensemble_runtime.backends.torch.archive import list_archive, retry_with_torchvision
from ensemble_runtime.config.base import Datatype, ModelFormat
from ensemble_runtime.config.model_description import Signature, TensorSignature
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.util.optional_dependencies import install_hint

MAX_GRAPH_BYTES = 2**30
"""The graph of a torch.export archive, its weights not counted, may be so large."""

_NO_MODEL = "no model; expected ONNX, torch.export or TorchScript"
_FOREIGN = (
    (b"\x89HDF", "a Keras model; convert it with tf2onnx"),
    (b"\x80", "pickled; export the model to ONNX (scikit-learn: skl2onnx), or with torch.export"),
    (b"version https://git-lfs", "a pointer of Git LFS; run `git lfs pull`"),
)
_TORCH_DATATYPES = {  # the numbers of torch._export.serde.schema.ScalarType, which the format fixes
    1: Datatype.UINT8,
    2: Datatype.INT8,
    3: Datatype.INT16,
    4: Datatype.INT32,
    5: Datatype.INT64,
    6: Datatype.FP16,
    7: Datatype.FP32,
    8: Datatype.FP64,
    12: Datatype.BOOL,
    13: Datatype.BF16,
    28: Datatype.UINT16,
    34: Datatype.UINT32,
    35: Datatype.UINT64,
}
_ONNX_DATATYPES = {  # the numbers of onnx.TensorProto.DataType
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


def detect_format(path: Path) -> ModelFormat:
    """Which of the formats a file is in, told from its content.

    Raises:
        ModelInvalidError: none of them; the message says what it is, where that can be told.
    """
    try:
        with path.open("rb") as file:
            head = file.read(32)
    except OSError as error:
        raise ModelInvalidError(error.strerror or str(error)) from error
    if not zipfile.is_zipfile(path):
        for magic, what in _FOREIGN:
            if head.startswith(magic):
                raise ModelInvalidError(what)
        if head[8:10] == b'{"':
            raise ModelInvalidError("safetensors, weights without a graph; `ensemblectl export` makes a model of them")
        return ModelFormat.ONNX  # which begins with no mark of its own: its reader tells
    names = list_archive(path)
    inner = {name.partition("/")[2] for name in names}
    if "constants.pkl" in inner:
        return ModelFormat.TORCH_SCRIPT
    if "archive_format" in inner or "serialized_exported_program.json" in names:
        return ModelFormat.TORCH_EXPORT
    if "data.pkl" in inner:
        raise ModelInvalidError("pickled by torch.save; expected a file from torch.export.save, or ONNX")
    raise ModelInvalidError("an archive, but none of torch's; expected ONNX, torch.export or TorchScript")


def explain_format_mismatch(path: Path, stated: ModelFormat) -> str | None:
    """What a file is that is not in the manifest's format; None if it may be, or if that cannot be told."""
    try:
        found = detect_format(path)
        if found is stated:
            return None
        read_signature(path, found)
    except ModelInvalidError as error:
        return None if str(error).startswith(_NO_MODEL) else str(error)
    return f"this is a file in {found}; set `model.format: {found}`"


def read_signature(path: Path, model_format: ModelFormat) -> Signature:
    """What a file of a format takes and puts out.

    Raises:
        ModelInvalidError: it cannot be read as such.
    """
    try:
        match model_format:
            case ModelFormat.ONNX:
                return _of_onnx(path)
            case ModelFormat.TORCH_EXPORT:
                return _of_export(path)
            case ModelFormat.TORCH_SCRIPT:
                return _of_script(path)
            case ModelFormat.TOKENIZER:
                raise ModelInvalidError("a tokenizer, and no model")
    except ModelInvalidError:
        raise
    except ImportError as error:
        raise ModelInvalidError(f"{model_format} needs a package: {install_hint(error) or error}") from error
    except Exception as error:  # a damaged file makes its library raise anything
        raise ModelInvalidError(f"cannot be read as {model_format}: {summarize_error(error)}") from error


def _of_onnx(path: Path) -> Signature:
    import onnx

    try:
        graph = onnx.load(path, load_external_data=False).graph
    except Exception as error:  # protobuf's own, which is no dependency by itself
        raise ModelInvalidError(_NO_MODEL) from error
    if not graph.output:
        raise ModelInvalidError(_NO_MODEL)
    weights = {tensor.name for tensor in graph.initializer} | {t.values.name for t in graph.sparse_initializer}
    classes = _class_names(graph)
    texts = _example_texts(graph)
    inputs = [
        _onnx_tensor(value).model_copy(update={"examples": texts.get(value.name, ())})
        for value in graph.input
        if value.name not in weights
    ]
    outputs = [_onnx_tensor(x).model_copy(update={"classes": classes.get(x.name, ())}) for x in graph.output]
    tensors = _rows_first([*inputs, *outputs])
    return Signature(
        format=ModelFormat.ONNX, inputs=tuple(tensors[: len(inputs)]), outputs=tuple(tensors[len(inputs) :])
    )


def _rows_first(tensors: Sequence[TensorSignature]) -> list[TensorSignature]:
    """The tensors with the batch on their first axis, wherever the model has it."""
    places = find_batch_axes([tensor.shape for tensor in tensors])
    return [
        tensor if tensor.shape is None else tensor.model_copy(update={"shape": batch_first_shape(tensor.shape, place)})
        for tensor, place in zip(tensors, places, strict=True)
    ]


def _onnx_tensor(value: Any) -> TensorSignature:
    if value.type.WhichOneof("value") != "tensor_type":
        return TensorSignature(name=value.name, kind=_onnx_kind(value.type))
    tensor = value.type.tensor_type
    shape = None
    if tensor.HasField("shape"):
        shape = tuple(dim.dim_value if dim.dim_value > 0 else -1 for dim in tensor.shape.dim)
    datatype = _ONNX_DATATYPES.get(tensor.elem_type)
    kind = None if datatype else _onnx_kind(value.type)
    return TensorSignature(name=value.name, datatype=datatype, shape=shape, kind=kind)


def _onnx_kind(kind: Any) -> str:
    """A type as a person says it, e.g. `a sequence of maps` for what scikit-learn's exporters write."""
    import onnx

    match kind.WhichOneof("value"):
        case "tensor_type":
            name = onnx.TensorProto.DataType.Name(kind.tensor_type.elem_type).lower()
            return "text" if name == "string" else f"a tensor of {name}"
        case "sequence_type":
            inner = _onnx_kind(kind.sequence_type.elem_type)
            return "a sequence of " + ("maps" if inner == "a map" else inner.removeprefix("a "))
        case "map_type":
            return "a map"
        case other:
            return str(other)


def _of_export(path: Path) -> Signature:
    names = list_archive(path)
    if "serialized_exported_program.json" in names:
        raise ModelInvalidError("saved by torch 2.7 or older; export it again with the torch that serves it")
    models = [name for name in names if name.partition("/")[2].startswith("models/") and name.endswith(".json")]
    if len(models) != 1:
        raise ModelInvalidError(f"holds {len(models)} exported programs, expected one")
    with zipfile.ZipFile(path) as archive:
        if archive.getinfo(models[0]).file_size > MAX_GRAPH_BYTES:
            raise ModelInvalidError(f"its graph is larger than {MAX_GRAPH_BYTES >> 20} MiB")
        program = json.loads(archive.read(models[0]))["graph_module"]
    values = program["graph"]["tensor_values"]
    inputs = [
        _argument(spec["user_input"]["arg"]) for spec in program["signature"]["input_specs"] if "user_input" in spec
    ]
    outputs = [
        _argument(spec["user_output"]["arg"]) for spec in program["signature"]["output_specs"] if "user_output" in spec
    ]
    given = _names_of_answer(program, len(outputs))
    return Signature(
        format=ModelFormat.TORCH_EXPORT,
        inputs=tuple(_export_tensor(name, name, values) for name in inputs if name is not None),
        outputs=tuple(_export_tensor(label, name, values) for label, name in zip(given, outputs, strict=True)),
    )


def _argument(argument: Mapping[str, Any]) -> str | None:
    """The name of a tensor in the graph; None of a constant, which is no input."""
    name = argument.get("as_tensor", {}).get("name")
    return None if name is None else str(name)


def _export_tensor(label: str | None, name: str | None, values: Mapping[str, Any]) -> TensorSignature:
    if name is None:
        return TensorSignature(name=label, kind="a constant")
    value = values[name]
    datatype = _TORCH_DATATYPES.get(value["dtype"])
    shape = tuple(size["as_int"] if size.get("as_int", 0) > 0 else -1 for size in value["sizes"])
    kind = None if datatype else "a tensor whose datatype no manifest has"
    return TensorSignature(name=label, datatype=datatype, shape=shape, kind=kind)


def _names_of_answer(program: Mapping[str, Any], count: int) -> Sequence[str | None]:
    """Names of the outputs where the model answers a dictionary, or a dataclass such as those of Hugging Face."""
    unnamed: Sequence[str | None] = [None] * count
    signature = program["module_call_graph"][0]["signature"]
    if not signature:
        return unnamed
    tree = json.loads(signature["out_spec"])[1]
    if tree["context"] is None or any(child["children_spec"] for child in tree["children_spec"]):
        return unnamed
    context = json.loads(tree["context"])
    if context and isinstance(context, list) and isinstance(context[0], list):  # a dataclass: fields, and empty fields
        context = context[0]
    named = isinstance(context, list) and len(context) == count and all(isinstance(name, str) for name in context)
    return context if named else unnamed


def _of_script(path: Path) -> Signature:
    import torch

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that TorchScript is deprecated
        was_traced = any(name.endswith("/traced_inputs.pkl") for name in list_archive(path))
        module = retry_with_torchvision(
            path, lambda: torch.jit.load(path, map_location="cpu", _restore_shapes=was_traced)
        )
    arguments = [argument for argument in module.forward.schema.arguments[1:] if not argument.has_default_value()]
    traced = dict(_traced(module))
    return Signature(
        format=ModelFormat.TORCH_SCRIPT,
        inputs=tuple(
            traced.get(argument.name)
            or TensorSignature(name=argument.name, kind=None if str(argument.type) == "Tensor" else str(argument.type))
            for argument in arguments
        ),
    )


def _traced(module: Any) -> Iterator[tuple[str, TensorSignature]]:
    """Inputs with the shapes that the model was traced with: any of their sizes may be variable."""
    import torch

    datatypes = {
        getattr(torch, name): datatype
        for datatype in Datatype
        if hasattr(torch, name := datatype.name.lower().replace("fp", "float"))
    }
    for value in list(module.graph.inputs())[1:]:
        if value.isCompleteTensor():
            name = value.debugName().rpartition(".")[0] or value.debugName()
            shape = (-1, *value.type().sizes()[1:])
            yield name, TensorSignature(name=name, datatype=datatypes.get(value.type().dtype()), shape=shape)
