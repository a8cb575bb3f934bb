"""Loads torch.export archives (``.pt2``), after checking that loading executes no code from the file.

``torch.export.load`` can execute code in several ways: example inputs fall back to unrestricted unpickling, tensor
subclasses and custom objects are pickled, compiled kernels are native libraries, and sympy passes shape expressions
to ``eval``. A plain archive (JSON graph, raw weights, example inputs that the restricted unpickler accepts) needs none
of these, and only plain archives pass. The check uses torch's own reader, so it sees the records that torch loads.

The format is not a sandbox: a graph may call any operator that torch has registered, and some of them read files.

Importing this module takes seconds, because it imports torch's compiler. Only members of this format import it.
"""

from __future__ import annotations

import ast
import builtins
import io
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import torch.utils._pytree as pytree
from torch.export.passes import move_to_device_pass
from torch.export.pt2_archive import PT2ArchiveReader

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.checks import is_out_of_memory
from ensemble_runtime.models.backends.torch.archive import list_archive
from ensemble_runtime.models.backends.torch.graph import FlatProgram, flatten_program

_ALLOW_PICKLE_HINT = "if you trust the file, set `model.allowPickle: true`"
_OPERATOR = re.compile(r"torch\.ops(\.\w+){2,3}|torch\.sym_\w+|torch\._sym_sqrt|_operator\.[a-z]\w*|math\.[a-z]\w*")
_IDENTIFIER = re.compile(r"\w*")
_IDENTIFIER_KEYS = frozenset({"name", "as_name", "forward_arg_names"})
_ARITHMETIC = (
    *(ast.Expression, ast.Constant, ast.Load, ast.keyword, ast.UnaryOp, ast.BinOp, ast.BoolOp, ast.Compare),
    *(ast.operator, ast.unaryop, ast.boolop, ast.cmpop),
)


def load_export(path: Path, target: torch.device, precision: torch.dtype, allow_pickle: bool) -> FlatProgram:
    """Load an exported program onto a device.

    Raises:
        ModelInvalidError: The file is not a torch.export archive, or requires `allowPickle`.
        Exception: Any error that torch raises on a damaged archive.
    """
    check_export(path, allow_pickle)
    _register_unknown_pytrees(path)
    with path.open("rb") as file:  # given a path, torch requires the suffix .pt2, which cached files lack
        program = torch.export.load(file)
    return flatten_program(move_to_device_pass(program, target), precision)


def check_export(path: Path, allow_pickle: bool) -> None:
    """Check that ``torch.export.load`` will execute no code from the file.

    Args:
        allow_pickle: Accept archives that can execute code.

    Raises:
        ModelInvalidError: The file is not a torch.export archive, or requires `allowPickle`. The message names the
            offending record.
    """
    names = list_archive(path)
    if "serialized_exported_program.json" in names:
        raise ModelInvalidError("saved by torch 2.7 or older; export it again with the torch that serves it")
    inner = {name.partition("/")[2] for name in names}
    if "constants.pkl" in inner:
        raise ModelInvalidError("this is a TorchScript archive; set `model.format: TorchScript`")
    if "archive_format" not in inner:
        raise ModelInvalidError("not a torch.export archive; expected a file from torch.export.save")
    if allow_pickle:
        return
    # If the current layout fails to load, torch falls back to the older one, which this check does not inspect.
    if "version" in names:
        raise ModelInvalidError(f"mixes two archive layouts; {_ALLOW_PICKLE_HINT}")
    with path.open("rb") as file, PT2ArchiveReader(file) as archive:
        for name in archive.get_file_names():
            _check_record(name, archive)


def _register_unknown_pytrees(path: Path) -> None:
    """Register placeholders for input and output container types whose package is not imported.

    An example is Hugging Face's ModelOutput. Only its field names are needed, and the archive contains them.
    """
    with path.open("rb") as file, PT2ArchiveReader(file) as archive:
        for name in archive.get_file_names():
            if name.startswith("models/"):
                for text in _pytree_specs(json.loads(archive.read_bytes(name))):
                    _register_placeholder(json.loads(text)[1])


def _pytree_specs(program: Any) -> Iterator[str]:
    """Yield the serialized pytree specs of the inputs and outputs of a program and its submodules."""
    for call in program["graph_module"]["module_call_graph"]:
        for key in ("in_spec", "out_spec"):
            if text := (call.get("signature") or {}).get(key):
                yield text


def _register_placeholder(structure: Any) -> None:
    kind = structure["type"]
    if kind is not None and kind not in pytree.SERIALIZED_TYPE_TO_PYTHON_TYPE:
        placeholder = type("Structure", (tuple,), {"__doc__": kind})
        pytree.register_pytree_node(
            placeholder, lambda value: (list(value), None), lambda values, _: tuple(values), serialized_type_name=kind
        )
    for child in structure["children_spec"]:
        _register_placeholder(child)


def _check_record(name: str, archive: Any) -> None:
    """Reject a record that can execute code. torch does not load records of unknown kinds."""
    if name.startswith("data/aotinductor/"):
        raise ModelInvalidError(f"holds native code ({name}); {_ALLOW_PICKLE_HINT}")
    if name.endswith(".pt"):
        try:
            torch.load(io.BytesIO(archive.read_bytes(name)), weights_only=True)
        except Exception as error:
            if is_out_of_memory(error):
                raise
            raise ModelInvalidError(
                f"{name} cannot be read without unpickling objects; {_ALLOW_PICKLE_HINT}"
            ) from error
    elif name.endswith("_config.json"):
        for tensor, payload in json.loads(archive.read_bytes(name))["config"].items():
            kind = str(payload["path_name"]).rpartition("_")[0]
            if payload["use_pickle"] or kind not in ("weight", "tensor"):
                raise ModelInvalidError(f"'{tensor}' is a pickled object; {_ALLOW_PICKLE_HINT}")
    elif name.startswith("models/"):
        for key, text in _strings(json.loads(archive.read_bytes(name))):
            _check_string(key, text)


def _strings(value: Any, key: str = "") -> Iterator[tuple[str, str]]:
    """Yield every string of a JSON document with the key that holds it or its list."""
    if isinstance(value, str):
        yield key, value
    elif isinstance(value, list):
        for item in value:
            yield from _strings(item, key)
    elif isinstance(value, dict):
        for name, item in value.items():
            yield from _strings(item, name)


def _check_string(key: str, text: str) -> None:
    """Check a string that torch evaluates, calls or writes into generated Python. Other strings are only data."""
    if key == "expr_str" and not _is_arithmetic(text):
        raise ModelInvalidError(f"the shape expression {text[:80]!r} is more than arithmetic; {_ALLOW_PICKLE_HINT}")
    if key == "target" and not _OPERATOR.fullmatch(text):
        raise ModelInvalidError(f"calls {text[:80]!r}, which is not a registered operator; {_ALLOW_PICKLE_HINT}")
    if key in _IDENTIFIER_KEYS and not _IDENTIFIER.fullmatch(text):
        raise ModelInvalidError(f"{text[:80]!r} is not a valid identifier; {_ALLOW_PICKLE_HINT}")


def _is_arithmetic(expression: str) -> bool:
    """Return whether an expression consists only of numbers, symbols, operators and sympy functions."""
    try:
        tree = ast.parse(expression, mode="eval")
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return False
    for node in ast.walk(tree):
        match node:
            case ast.Name(id=name):
                if name.startswith("_") or name in vars(builtins):
                    return False
            case ast.Call(func=function):
                if not (isinstance(function, ast.Name) and function.id[0].isupper()):
                    return False
            case ast.Constant(value=str(text)):
                if not _IDENTIFIER.fullmatch(text) or "__" in text:
                    return False
            case _ if not isinstance(node, _ARITHMETIC):
                return False
    return True
