"""Removes the traces of the exporting process from torch's exports, so that equal networks get equal digests."""

from __future__ import annotations

import pickletools
import re
import shutil
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ensemble_runtime.models.backends.onnx.graph import node_subgraphs

_MANGLED_NAME = re.compile(rb"(?<=___torch_mangle_)\d+")
"""TorchScript numbers its classes with a counter of the process."""


def strip_onnx_file(path: Path) -> None:
    """Remove the nodes' stack traces, which have the paths of the user's files. External weights stay as they are."""
    import onnx

    model = onnx.load(path, load_external_data=False)
    graphs: list[Any] = [model.graph, *model.functions]
    while graphs:
        for node in graphs.pop().node:
            del node.metadata_props[:]
            graphs += node_subgraphs(node)
    path.write_bytes(model.SerializeToString())


def strip_program(program: Any) -> None:
    """Remove the stack traces and the addresses of graphs from an `ExportedProgram`."""
    for module in program.graph_module.modules():
        if not hasattr(module, "graph"):
            continue
        for node in module.graph.nodes:
            node.meta.pop("stack_trace", None)
            node.meta.pop("from_node", None)


def strip_torchscript_file(path: Path) -> None:
    """Remove the debug information, and number the classes from 0."""
    numbers: dict[bytes, bytes] = {}

    def renumber(content: bytes) -> bytes:
        return _MANGLED_NAME.sub(lambda match: numbers.setdefault(match[0], b"%d" % len(numbers)), content)

    original = path.rename(path.with_suffix(".original"))
    with zipfile.ZipFile(original) as source, zipfile.ZipFile(path, "w") as target:
        for name in source.namelist():
            if name.endswith((".debug_pkl", "/serialization_id")):
                continue
            entry = zipfile.ZipInfo(renumber(name.encode()).decode())
            entry.file_size = source.getinfo(name).file_size  # it decides on ZIP64
            if name.endswith(".py"):
                target.writestr(entry, renumber(source.read(name)))
            elif name.endswith(".pkl"):
                target.writestr(entry, _rename_in_pickle(source.read(name), renumber))
            else:
                with source.open(name) as reader, target.open(entry, "w") as writer:
                    shutil.copyfileobj(reader, writer)
    original.unlink()


def _rename_in_pickle(content: bytes, rename: Callable[[bytes], bytes]) -> bytes:
    """A class appears in the instruction GLOBAL, and in the type tag of a container, which has a length."""
    instructions = list(pickletools.genops(content))
    ends = [start for _, _, start in instructions[1:]]
    parts = []
    for (opcode, argument, start), end in zip(instructions, [*ends, None], strict=True):
        part = content[start:end]
        if opcode.name == "GLOBAL":
            part = rename(part)
        elif opcode.name == "BINUNICODE":
            text = rename(str(argument).encode())
            part = part[:1] + len(text).to_bytes(4, "little") + text
        parts.append(part)
    return b"".join(parts)
