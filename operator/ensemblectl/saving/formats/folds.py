"""Exports an architecture once, and gives each of its folds that graph with its own weights.

An export holds everything but the parameters and buffers as constants. A check on examples could miss a constant of
another fold, such as a limit that they never reach. So two modules share a graph only if they are equal in all else.
"""

from __future__ import annotations

import hashlib
import io
import pickle
from types import FunctionType, ModuleType
from typing import Any

import torch

from ensemblectl.saving.formats.stored import MemberTask


class _ArchitecturePickler(pickle.Pickler):
    """Writes a module without the values of its weights. Its output is never loaded."""

    def __init__(self, file: io.BytesIO, module: Any) -> None:
        super().__init__(file)
        self._names = {id(weight): name for name, weight in _list_weights(module).items()}
        self._folders = {getattr(part, "name_or_path", None) for part in module.modules()} - {None, ""}
        """The models of transformers remember where they were loaded from."""

    def persistent_id(self, value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            content = self._names.get(id(value)) or value.detach().numpy().tobytes()
            return content, str(value.dtype), tuple(value.shape)
        if isinstance(value, type | FunctionType | ModuleType):
            return id(value)
        if isinstance(value, str):  # as bytes, because pickle's memo distinguishes equal strings from identical ones
            return b"" if value in self._folders else value.encode()
        return None


def _list_weights(module: Any) -> dict[str, Any]:
    return dict([*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False)])


def identify_architecture(task: MemberTask, module: Any) -> str:
    """Return a digest of all that decides a module's graph. One that cannot be pickled gets a key of its own."""
    file = io.BytesIO()
    layout = task.layout.model_dump(exclude={"name", "member"})
    mode = task.model.needed_mode is not None, task.model.widens_halves
    try:
        _ArchitecturePickler(file, module).dump((module.model, repr((layout, task.inputs, task.outputs, mode))))
    except Exception:  # an attribute's own methods may raise anything
        return task.model.member
    return hashlib.sha256(file.getbuffer()).hexdigest()


def can_serve_folds(program: Any, module: Any) -> bool:
    """Return whether `copy_for_fold` replaces all weights in the unoptimized `ONNXProgram` of a module."""
    if not hasattr(program.model, "clone"):  # onnx-ir has it since 0.1.14
        return False
    weights = _list_weights(module)
    if any(weight.is_complex() for weight in weights.values()):  # the exporter stores those in another shape
        return False
    # The module may also reach a weight through a plain list, which makes it a constant with another name.
    addresses = {weight.untyped_storage().data_ptr() for weight in weights.values()}
    for name, constant in program.exported_program.constants.items():
        is_other_tensor = name not in weights and isinstance(constant, torch.Tensor)
        if is_other_tensor and constant.untyped_storage().data_ptr() in addresses:
            return False
    return True


def copy_for_fold(program: Any, module: Any) -> Any:
    """Return a copy of an unoptimized `ONNXProgram`, with the weights of a module of the same architecture."""
    fold = torch.onnx.ONNXProgram(program.model.clone(), program.exported_program)
    initializers = fold.model.graph.initializers
    fold.apply_weights({name: weight for name, weight in _list_weights(module).items() if name in initializers})
    return fold
