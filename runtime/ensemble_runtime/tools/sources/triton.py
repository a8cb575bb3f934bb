"""Reads one model of a Triton model repository: its `config.pbtxt`, and the file of its latest version."""

from __future__ import annotations

import json
import re
from functools import cache
from pathlib import Path
from typing import Any

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.model_description import ResolvedModel, TensorSignature
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.storage.download import read_document

_DEFAULT_FILES = ("model.onnx", "model.pt", "model.pt2", "xgboost.json", "xgboost.ubj", "model.txt")
_DATATYPES = ("INVALID", "STRING", *(datatype.value for datatype in Datatype if datatype is not Datatype.BYTES))
_MESSAGES = {
    "Config": (
        "string platform; string backend; int32 max_batch_size; string default_model_filename; Tensor[] input; "
        "Tensor[] output; VersionPolicy version_policy; Pipeline ensemble_scheduling; Parameter[] parameters"
    ),
    "Tensor": "string name; DataType data_type; int64[] dims; Reshape reshape; string label_filename",
    "Reshape": "int64[] shape",
    "VersionPolicy": "Versions specific",
    "Versions": "int64[] versions",
    "Pipeline": "Step[] step",
    "Step": "string model_name",
    "Parameter": "string key",
}
"""The fields of Triton's ModelConfig that matter here. The text format needs their names, but not their numbers."""
_LIST_WITHOUT_COLON = re.compile(r"""("(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*'|#.*)|(?<=\w)(?=\s*\[)""")
"""Matches a string, a comment, or the place of the optional colon in ``instance_group [``. Without that colon, protobuf
cannot skip an unknown field."""


def resolve_triton_model(folder: Path) -> ResolvedModel:
    """Return the file that Triton would serve from a model's folder, or the reason why there is none.

    Raises:
        ModelInvalidError: `config.pbtxt` is invalid.
        OSError: A file is unreadable.
    """
    config = _read_config(folder / "config.pbtxt")
    if config.platform == "ensemble":
        steps = ", ".join(step.model_name for step in config.ensemble_scheduling.step)
        guess = (
            f"{folder} is a Triton pipeline ({steps}), which is not carried over: every member receives the request's "
            "inputs; add preprocessing as `prepare`, and pass the members' folders to confirm"
        )
        return ResolvedModel(guesses=(guess,))
    versions = {int(x.name): x for x in folder.iterdir() if x.is_dir() and re.fullmatch(r"0|[1-9][0-9]*", x.name)}
    chosen = max(config.version_policy.specific.versions or versions, default=None)
    if chosen not in versions:
        return _skip(folder, f"it has no folder for version {chosen or 1}")
    entries = [entry for entry in versions[chosen].iterdir() if not entry.name.startswith(".")]
    if config.backend == "python" or [entry.name for entry in entries] == ["model.py"]:
        return _skip(folder, "it uses Triton's Python backend; port it to `format: Python`")
    names = [config.default_model_filename] if config.default_model_filename else _DEFAULT_FILES
    found = [entry for name in names for entry in entries if entry.name == name]
    if not found:
        listed = ", ".join(sorted(entry.name for entry in entries)[:5]) or "no files"
        return _skip(folder, f"version {chosen} has {listed}; expected one of {', '.join(names)}")
    file = found[0] / "model.onnx" if found[0].is_dir() else found[0]
    others = ", ".join(str(versions[version]) for version in sorted(versions) if version != chosen)
    kind = "older" if chosen == max(versions) else "other"
    notes = [f"skipped {others} ({kind} version in a Triton model repository)"] if others else []
    if config.parameters:
        notes.append(f"{folder}: the Triton parameters {', '.join(x.key for x in config.parameters)} are ignored")
    # The PyTorch backend orders inputs by the index in names such as INPUT__0.
    inputs = sorted(config.input, key=lambda x: int(index[1]) if (index := re.search(r"__(\d+)$", x.name)) else 0)
    return ResolvedModel(
        file=str(file),
        name=folder.resolve().name,
        inputs=tuple(_to_signature(tensor, config.max_batch_size) for tensor in inputs),
        metadata=_read_labels(folder, config),
        notes=tuple(notes),
    )


def _skip(folder: Path, reason: str) -> ResolvedModel:
    return ResolvedModel(guesses=(f"cannot use the Triton model {folder}: {reason}",))


def _to_signature(tensor: Any, max_batch_size: int) -> TensorSignature:
    """Convert an input. Its `dims` include the batch axis only if Triton does not batch the model."""
    dims = tuple(tensor.reshape.shape if tensor.HasField("reshape") else tensor.dims)
    name = _DATATYPES[tensor.data_type]
    datatype = None if name == "INVALID" else Datatype("BYTES" if name == "STRING" else name)
    return TensorSignature(name=tensor.name, datatype=datatype, shape=(-1, *dims) if max_batch_size else dims or None)


def _read_labels(folder: Path, config: Any) -> dict[str, str]:
    """Return the class names of the only label file, in the form of `ModelEvidence.metadata`."""
    files = {folder / tensor.label_filename for tensor in config.output if tensor.label_filename}
    if len(files) != 1:
        return {}
    return {"names": json.dumps(dict(enumerate(_read_text(files.pop()).rstrip().splitlines())))}


def _read_text(path: Path) -> str:
    with path.open("rb") as file:
        return "\n".join(read_document(file, str(path)).decode("utf-8-sig", errors="replace").splitlines())


def _read_config(path: Path) -> Any:
    """Parse a `config.pbtxt`. Triton does not require the file, so a missing one is empty."""
    from google.protobuf import text_format

    text = _LIST_WITHOUT_COLON.sub(lambda found: found[1] or ":", _read_text(path)) if path.exists() else ""
    try:
        return text_format.Parse(text, _build_config_class()(), allow_unknown_field=True)
    except (text_format.ParseError, RecursionError) as error:
        detail = " ".join(str(error).split())[:300]
        raise ModelInvalidError(f"{path}: invalid Triton model configuration: {detail}") from error


@cache
def _build_config_class() -> Any:
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

    file = descriptor_pb2.FileDescriptorProto(name="triton.proto")
    datatypes = [{"name": f"TYPE_{name}", "number": i} for i, name in enumerate(_DATATYPES)]
    file.enum_type.add(name="DataType", value=datatypes)
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        for number, (kind, field) in enumerate(map(str.split, fields.split(";")), 1):
            base = kind.removesuffix("[]")
            typed = {"type": f"TYPE_{base.upper()}"} if base.islower() else {"type_name": base}
            label = "LABEL_OPTIONAL" if base == kind else "LABEL_REPEATED"
            message.field.add(name=field, number=number, label=label, **typed)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Config"))
