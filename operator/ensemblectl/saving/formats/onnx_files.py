"""Checks an exported ONNX file against plain Python, and writes a Keras model through `ensemblectl export`."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from pathlib import Path

from ensemble_runtime.checks import tolerances
from ensemble_runtime.config import ModelFormat
from ensemble_runtime.data.storage.external_data import list_model_files
from ensemblectl.clients.host.client import RuntimeCommandError, run_runtime_command
from ensemblectl.importing.authoring.onnx_file import OnnxFile
from ensemblectl.importing.export.commands import EXPORT, ExportRequest
from ensemblectl.saving.formats.stored import MemberTask, StoredMember, UnsuitableError, check_outputs, naming_shapes


def check_onnx_file(task: MemberTask, path: Path, names: Mapping[str, str]) -> list[str]:
    """Run all examples, and return the inputs that the graph takes. `names` has its own name for each input.

    Raises:
        Exception: The file does not reproduce plain Python.
    """
    graph = OnnxFile(path)
    taken = [name for name, own in names.items() if own in graph.inputs]
    if not taken:
        raise UnsuitableError("its outputs do not depend on its inputs")
    for example in task.examples:
        feed = {names[name]: example.inputs[name] for name in taken}
        for own, values in feed.items():
            if values.ndim == 1 and graph.ranks[own] == 2:  # Keras adds this axis, and so does the ONNX backend
                feed[own] = values[:, None]
        with naming_shapes(example):
            check_outputs(example.outputs, graph.run(feed), tolerances.FP32.relative)
    return taken


def write_keras(task: MemberTask) -> StoredMember:
    """Export a Keras model. The export runs in a process of its own, because it needs Keras's torch backend."""
    if not hasattr(task.model.keras, "ops"):
        raise UnsuitableError("it is a Keras 2 model, and only Keras 3 can be exported")
    if task.layout.runs_alone or len(task.inputs) != len(task.layout.arguments.leaves):
        raise UnsuitableError("only a Keras model that maps numeric rows to rows can be exported")
    with tempfile.TemporaryDirectory(dir=task.folder) as name:
        file = Path(name, "model.keras")
        task.model.model.save(file)
        request = ExportRequest(repository=str(file), folder=str(Path(name, "onnx")))
        try:
            (exported,) = run_runtime_command(EXPORT, request)
        except RuntimeCommandError as error:  # its file and its remedy are those of `ensemblectl export`
            raise UnsuitableError(str(error).replace(f"{file}:", "it").partition(";")[0]) from error
        path = task.make_path("") / "model.onnx"  # the graph refers to its external weights by their name
        path.parent.mkdir()
        for part in list_model_files(Path(exported["file"])):
            part.rename(path.parent / part.name)
    graph = OnnxFile(path)
    names = _match_keras_inputs(task, graph.inputs)
    check_onnx_file(task, path, names)
    outputs = {spec.name: own for spec, own in zip(task.outputs, graph.outputs, strict=True)}
    return StoredMember(path, {"format": ModelFormat.ONNX}, {"inputs": names, "outputs": outputs})


def _match_keras_inputs(task: MemberTask, own_names: list[str]) -> dict[str, str]:
    """Keras matches a mapping to its inputs by their names, or else in the order of the sorted keys."""
    tensors = [spec.name for spec in task.inputs]
    keys = list(map(str, task.layout.arguments.structure.keys))
    if not keys:
        return dict(zip(tensors, own_names, strict=True))
    by_key = (
        {key: key for key in keys} if set(keys) == set(own_names) else dict(zip(sorted(keys), own_names, strict=True))
    )
    return {tensor: by_key[key] for tensor, key in zip(tensors, keys, strict=True)}
