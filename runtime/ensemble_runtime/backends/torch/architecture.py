"""What tells models of one architecture: a hash of the file without its weights, and without running anything.

Nor does it depend on what exporters add of their own: names that they number from model to model, the order in which a
process made its classes, and the lines of the script that called them.
"""

from __future__ import annotations

import hashlib
import json
import re
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from ensemble_runtime.config import ModelFormat

ARCHITECTURE_DIGITS = 16
_MAX_SHAPE_ELEMENTS = 64
"""Whole numbers up to so many are shapes and axes, not weights."""

_DEFINITION = re.compile(rb"^(?=class |def )", re.MULTILINE)
_NAME = re.compile(rb"(?:class|def) (\w+)")
_REFERENCE = re.compile(rb"__torch__(?:\.\w+)+")
_METHOD = b"\n  def "
_ASSIGNMENT = re.compile(rb"^ +((?:\w+, )*\w+),? = ", re.MULTILINE)
_IDENTIFIER = re.compile(rb"(?<![\w.])[A-Za-z_]\w*")
"""What torch calls a value in between has a number, which depends on what else the process has traced."""

_CUDNN_FLAGS = re.compile(rb"(\b_convolution\([^()\n]*)(?:, (?:True|False)){4}\)")
_DEVICE = re.compile(rb'\btorch\.device\("[\w:]+"\)')
"""What cuDNN was told where a model was traced, and on which device that was; see `torch_traces`."""

_FLOAT_LITERAL = re.compile(rb"(?<![\w.])\d+(?:\.\d*(?:e[+-]?\d+)?|e[+-]?\d+)")
"""With a point or an exponent: such as the mean of what a fold was trained with, and as much a weight as others."""

_WEIGHT_FOLDERS = ("data/", "constants/")
"""Where archives have them; those of a model that was frozen are constants of its code."""

_METADATA_KEYS = {"metadata", "requires_grad"}
"""Of an exported program: where in a script its operators come from, and whether its weights were frozen."""


def architecture_hash(path: Path, model_format: ModelFormat) -> str | None:
    """A hash that models share whose graphs differ in weights alone; None where a file cannot be read so.

    Args:
        path: The file, which has been loaded before.
        model_format: Its format.
    """
    try:
        parts = _onnx_parts(path) if model_format is ModelFormat.ONNX else _archive_parts(path, model_format)
        found = hashlib.sha256(model_format.value.encode())
        for part in parts:
            found.update(part)
        return found.hexdigest()[:ARCHITECTURE_DIGITS]
    except Exception:  # of zip files and protobuf; then it is served as any other
        return None


def _archive_parts(path: Path, model_format: ModelFormat) -> Iterator[bytes]:
    """How much each weight takes, and the code of a TorchScript archive or the graph of an exported program."""
    with zipfile.ZipFile(path) as archive:
        entries = {entry.filename.partition("/")[2]: entry for entry in archive.infolist()}
        for name in sorted(entries):
            if (
                name.startswith(_WEIGHT_FOLDERS)
                and not name.startswith("data/sample_inputs/")
                and not name.endswith(".json")
            ):
                yield b"%s %d;" % (name.encode(), entries[name].file_size)
        if model_format is ModelFormat.TORCH_SCRIPT:
            yield from _hash_definitions(
                {name: archive.read(entries[name]) for name in entries if name.endswith(".py")}
            )
            return
        for name in sorted(entries):
            if name.startswith("models/") and name.endswith(".json"):
                program = json.loads(archive.read(entries[name]), object_hook=_strip_metadata)
                wanted = [program.get(key) for key in ("graph_module", "opset_version", "range_constraints")]
                yield json.dumps(wanted, sort_keys=True).encode()


def _strip_metadata(values: dict[str, Any]) -> dict[str, Any]:
    """Nor the numbers that a program holds beside its weights; see `_FLOAT_LITERAL`."""
    if "as_float" in values:
        return {"as_float": None}
    return {key: value for key, value in values.items() if key not in _METADATA_KEYS}


def _hash_definitions(files: Mapping[str, bytes]) -> list[bytes]:
    """Classes and functions of TorchScript, each by what it says and not by its name.

    Which number a class has in its name, and so which file it is in, depends on what the process had made before.
    """
    texts: dict[bytes, bytes] = {}
    for name, content in files.items():
        module = name.removeprefix("code/").removesuffix(".py").replace("/", ".").encode()
        for text in _DEFINITION.split(content):
            if called := _NAME.match(text):
                texts[module + b"." + called[1]] = text
    known: dict[bytes, bytes] = {}

    def of(name: bytes) -> bytes:
        if name not in known:
            known[name] = b"itself"  # which its methods name
            header, *methods = texts[name].split(_METHOD)
            # Torch keeps what is final in a set.
            lines = sorted(line for line in header.split(b"\n") if line.strip())
            text = _METHOD.join([b"\n".join(lines), *map(_normalize_method, methods)]).strip()
            known[name] = hashlib.sha256(_REFERENCE.sub(referred, text)).hexdigest().encode()
        return known[name]

    def referred(found: re.Match[bytes]) -> bytes:
        """What stands for a name, which may go on with that of a constant."""
        name, rest = found[0], b""
        while name and name not in texts:
            name, _, last = name.rpartition(b".")
            rest = b"." + last + rest
        return of(name) + rest if name else found[0]

    return sorted(set(map(of, texts)))


def _normalize_method(method: bytes) -> bytes:
    places: dict[bytes, bytes] = {}
    plain = _FLOAT_LITERAL.sub(b"0.", _DEVICE.sub(b"", _CUDNN_FLAGS.sub(rb"\1)", method)))
    made = {name for names in _ASSIGNMENT.findall(plain) for name in names.split(b", ")}
    return _IDENTIFIER.sub(
        lambda found: places.setdefault(found[0], b"_%d" % len(places)) if found[0] in made else found[0], plain
    )


def _onnx_parts(path: Path) -> Iterator[bytes]:
    """The graph, with the types and shapes of its weights in the place of these."""
    from onnx import TensorProto, helper  # here: it takes a while

    from ensemble_runtime.backends.onnx.architecture import (
        canonicalize_names,
        float_constant,
        io_names,
        remove_learned_attributes,
    )
    from ensemble_runtime.backends.onnx.graph import read_graph

    model = read_graph(path)
    for tensor in model.graph.initializer:
        whole = tensor.data_type in (TensorProto.INT64, TensorProto.INT32)
        if whole and sum(tensor.dims or [1]) <= _MAX_SHAPE_ELEMENTS and not tensor.external_data:
            continue
        shape = TensorProto(name=tensor.name, data_type=tensor.data_type, dims=tensor.dims)
        tensor.CopyFrom(shape)
    canonicalize_names(model, {name: f"end {place}" for place, name in enumerate(io_names(model))})
    for node in model.graph.node:
        remove_learned_attributes(node)
        if (held := float_constant(node)) is not None:
            shape = TensorProto(data_type=held.data_type, dims=held.dims)
            node.attribute[0].CopyFrom(helper.make_attribute("value", shape))
    for value in (*model.graph.input, *model.graph.output):
        for dim in value.type.tensor_type.shape.dim:
            dim.ClearField("dim_param")
    parts = [model.graph, *sorted(model.opset_import, key=lambda each: each.domain), *model.functions]
    yield from (part.SerializeToString(deterministic=True) for part in parts)
