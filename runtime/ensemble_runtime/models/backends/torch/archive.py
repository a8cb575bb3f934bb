"""Inspects torch archives without importing torch.

The parts for an architecture hash leave out what exporters add: auto-numbered names, the order in which the process
defined its classes, and source locations.
"""

from __future__ import annotations

import hashlib
import importlib
import json
import re
import sys
import zipfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, TypeVar

from ensemble_runtime.data.storage.external_data import has_bytes
from ensemble_runtime.errors import ModelInvalidError

Loaded = TypeVar("Loaded")
_MAX_CONFIG_BYTES = 2**24


def list_archive(path: Path) -> list[str]:
    """Return the names of the files in an archive.

    Raises:
        ModelInvalidError: The file is not a zip archive, or is damaged.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            return archive.namelist()
    except (zipfile.BadZipFile, OSError) as error:
        raise ModelInvalidError(
            f"torch cannot read this archive ({error}); it is damaged, or in another format"
        ) from error


def check_script(path: Path) -> None:
    """Check that a file is a TorchScript archive, and not another kind of file that torch saves.

    No deeper inspection is needed, because ``torch.jit.load`` never uses Python's unpickler. Its C++ reader parses
    ``data.pkl`` and builds only tensors, plain values and the classes that the archive's TorchScript code defines.
    That code is compiled, never run by Python. Like any graph, it may call operators that read files.

    Raises:
        ModelInvalidError: The file is not a TorchScript archive. The message names its kind, if that is known.
    """
    names = {name.partition("/")[2] for name in list_archive(path)}
    if "constants.pkl" in names:
        return
    if "archive_format" in names:
        raise ModelInvalidError("this is a torch.export archive; set `model.format: TorchExport`")
    if "data.pkl" in names:
        raise ModelInvalidError(
            "this was pickled by torch.save; expected a file from torch.jit.save or torch.export.save"
        )
    raise ModelInvalidError("not a TorchScript archive; expected a file from torch.jit.save")


def read_script_config(path: Path) -> dict[str, Any]:
    """Return the JSON object in the extra file `config.txt`, where Ultralytics stores its metadata; empty if none."""
    with zipfile.ZipFile(path) as archive:
        entry = _list_entries(archive).get("extra/config.txt")
        if entry is None or entry.file_size > _MAX_CONFIG_BYTES:
            return {}
        content = archive.read(entry)
    try:
        config = json.loads(content)
    except (ValueError, RecursionError):
        return {}
    return config if isinstance(config, dict) else {}


def retry_with_torchvision(path: Path, load: Callable[[], Loaded]) -> Loaded:
    """Call `load`, and retry after importing torchvision if the model uses its operators, such as `nms`.

    Raises:
        ModelInvalidError: The model needs torchvision, which is not installed.
        Exception: Any error of `load`.
    """
    try:
        return load()
    except ModelInvalidError:
        raise
    except Exception as error:
        # An archive's list of operators is never compressed.
        mentions_torchvision = "torchvision" in str(error) or has_bytes(path, b"torchvision")
        if "torchvision" in sys.modules or not mentions_torchvision:
            raise
        try:
            importlib.import_module("torchvision")
        except ImportError:
            raise ModelInvalidError("needs operators of torchvision; install that package beside torch") from error
        return load()


_DEFINITION = re.compile(rb"^(?=class |def )", re.MULTILINE)
_NAME = re.compile(rb"(?:class|def) (\w+)")
_REFERENCE = re.compile(rb"__torch__(?:\.\w+)+")
_METHOD = b"\n  def "
_ASSIGNMENT = re.compile(rb"^ +((?:\w+, )*\w+),? = ", re.MULTILINE)
_IDENTIFIER = re.compile(rb"(?<![\w.])[A-Za-z_]\w*")
"""torch numbers intermediate values, and the numbers depend on what else the process has traced."""

_CUDNN_FLAGS = re.compile(rb"(\b_convolution\([^()\n]*)(?:, (?:True|False)){4}\)")
_DEVICE = re.compile(rb'\btorch\.device\("[\w:]+"\)')
"""The cuDNN flags and the device at the time of tracing; see `graph.retarget_trace`."""

_FLOAT_LITERAL = re.compile(rb"(?<![\w.])\d+(?:\.\d*(?:e[+-]?\d+)?|e[+-]?\d+)")
"""Float literals, such as the mean of a model's training data, count as weights."""

_WEIGHT_FOLDERS = ("data/", "constants/")
"""The folders that hold weights. A frozen model stores them as constants."""

_METADATA_KEYS = {"metadata", "requires_grad"}
"""The keys of an exported program that record source locations and whether weights were frozen."""


def script_parts(path: Path) -> Iterator[bytes]:
    """Yield the weight sizes and the code of a TorchScript archive."""
    with zipfile.ZipFile(path) as archive:
        entries = _list_entries(archive)
        yield from _weight_sizes(entries)
        yield from _hash_definitions({name: archive.read(entries[name]) for name in entries if name.endswith(".py")})


def export_parts(path: Path) -> Iterator[bytes]:
    """Yield the weight sizes and the graphs of a torch.export archive."""
    with zipfile.ZipFile(path) as archive:
        entries = _list_entries(archive)
        yield from _weight_sizes(entries)
        for name in sorted(entries):
            if name.startswith("models/") and name.endswith(".json"):
                program = json.loads(archive.read(entries[name]), object_hook=_strip_metadata)
                fields = [program.get(key) for key in ("graph_module", "opset_version", "range_constraints")]
                yield json.dumps(fields, sort_keys=True).encode()


def _list_entries(archive: zipfile.ZipFile) -> dict[str, zipfile.ZipInfo]:
    """Return the entries by their path below the archive's root folder."""
    return {entry.filename.partition("/")[2]: entry for entry in archive.infolist()}


def _weight_sizes(entries: Mapping[str, zipfile.ZipInfo]) -> Iterator[bytes]:
    for name in sorted(entries):
        if name.startswith(_WEIGHT_FOLDERS) and not (name.startswith("data/sample_inputs/") or name.endswith(".json")):
            yield b"%s %d;" % (name.encode(), entries[name].file_size)


def _strip_metadata(values: dict[str, Any]) -> dict[str, Any]:
    """Remove metadata and float literals from a JSON object; see `_FLOAT_LITERAL`."""
    if "as_float" in values:
        return {"as_float": None}
    return {key: value for key, value in values.items() if key not in _METADATA_KEYS}


def _hash_definitions(files: Mapping[str, bytes]) -> list[bytes]:
    """Return the hashes of the TorchScript classes and functions, by content and not by name.

    The number in a class name, and therefore its file, depends on what the process had compiled before.
    """
    texts: dict[bytes, bytes] = {}
    for name, content in files.items():
        module = name.removeprefix("code/").removesuffix(".py").replace("/", ".").encode()
        for text in _DEFINITION.split(content):
            if header_match := _NAME.match(text):
                texts[module + b"." + header_match[1]] = text
    hashes: dict[bytes, bytes] = {}

    def hash_definition(name: bytes) -> bytes:
        if name not in hashes:
            hashes[name] = b"itself"  # a placeholder, since the methods refer to their class
            header, *methods = texts[name].split(_METHOD)
            # torch keeps final attributes in a set, so their order varies.
            lines = sorted(line for line in header.split(b"\n") if line.strip())
            text = _METHOD.join([b"\n".join(lines), *map(_normalize_method, methods)]).strip()
            hashes[name] = hashlib.sha256(_REFERENCE.sub(replace_reference, text)).hexdigest().encode()
        return hashes[name]

    def replace_reference(found: re.Match[bytes]) -> bytes:
        """Replace a qualified name with its hash, and keep a trailing constant name."""
        name, rest = found[0], b""
        while name and name not in texts:
            name, _, last = name.rpartition(b".")
            rest = b"." + last + rest
        return hash_definition(name) + rest if name else found[0]

    return sorted(set(map(hash_definition, texts)))


def _normalize_method(method: bytes) -> bytes:
    numbering: dict[bytes, bytes] = {}
    normalized = _FLOAT_LITERAL.sub(b"0.", _DEVICE.sub(b"", _CUDNN_FLAGS.sub(rb"\1)", method)))
    assigned = {name for names in _ASSIGNMENT.findall(normalized) for name in names.split(b", ")}
    return _IDENTIFIER.sub(
        lambda found: numbering.setdefault(found[0], b"_%d" % len(numbering)) if found[0] in assigned else found[0],
        normalized,
    )
