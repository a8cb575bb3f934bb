"""Exports a ``.keras`` file on Keras's torch backend, whichever backend trained it."""

from __future__ import annotations

import os
import re
import zipfile
from pathlib import Path

import torch

from ensemble_runtime.data.model_files import identify_unsupported
from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemble_runtime.models.backends.checks import summarize_error
from ensemblectl.importing.export.job import ExportJob, Tensors, make_examples, name_outputs


def export_keras(job: ExportJob, path: Path) -> None:
    """Export a Keras model. It is loaded in safe mode, which rejects Lambda layers."""
    request = job.request
    job.reject_options("a Keras file", arch=request.arch, prefix=request.prefix, base=request.base)
    if not zipfile.is_zipfile(path):
        raise ModelInvalidError(identify_unsupported(path) or "not a Keras file; expected one from `model.save`")
    os.environ.update(KERAS_BACKEND="torch", KERAS_TORCH_DEVICE="cpu")
    import keras

    try:
        model = keras.saving.load_model(path, compile=False, safe_mode=True)
    except Exception as error:  # Keras raises arbitrary exceptions
        if "safe_mode" in str(error) or "Could not locate" in str(error):
            raise ModelInvalidError(
                "has a Lambda or custom layer, whose code is not run; convert it where that code is available, with "
                "`model.export('model.onnx', format='onnx')`"
            ) from error
        raise ModelInvalidError(f"is corrupt, or Keras cannot load it: {summarize_error(error)[:200]}") from error
    for layer in model._flatten_layers():  # `layers` omits the layers within a layer
        if layer.dtype_policy.name.startswith("mixed_"):
            layer.dtype_policy = "float32"
    # Keras counts its default names up within a process, so those of folds would differ.
    inputs = {f"input_{i}" if x.name.startswith("input_layer") else x.name: x for i, x in enumerate(model.inputs)}
    if unknown := request.shapes.keys() - inputs.keys():
        raise ManifestError(f"--shape: got input '{min(unknown)}', expected one of {', '.join(inputs)}")
    shapes = {name: [size or -1 for size in x.shape[1:]] for name, x in inputs.items()} | request.shapes
    names = model.output_names if len(model.outputs) > 1 else ()
    names = [f"output_{i}" if re.fullmatch(r"(dense|activation)(_\d+)?", x) else x for i, x in enumerate(names)]

    def run(tensors: Tensors) -> Tensors:
        structure = model.input if isinstance(model, keras.Function) else model.inputs[0]
        return name_outputs(
            model(keras.tree.pack_sequence_as(structure, list(tensors.values())), training=False), names
        )

    examples = make_examples(shapes, {name: getattr(torch, x.dtype) for name, x in inputs.items()})
    try:  # the tracer is faster and handles more layers, but not attention
        job.write_model(model, run, examples, dynamo=False)
    except Exception:
        job.write_model(model, run, examples)
    job.write_config({})
