"""Conformance check for model backends. Plug-in authors call `check_backend` from a test of their own."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.config import Member, TensorSpec
from ensemble_runtime.config.model_description import Signature, TensorSignature
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.attributes import read_attributes
from ensemble_runtime.models.backends.base import (
    Array,
    Inspection,
    Model,
    default_cpu_device,
    make_trusted_source,
    signature_specs,
)
from ensemble_runtime.models.backends.checks import check_outputs, synthetic_inputs
from ensemble_runtime.models.backends.registry import configure_backend, detect_format, get_backend, read_signature

_BATCH_SIZE = 5


def check_backend(name: str, path: Path, outputs: Sequence[TensorSpec] = (), *, allow_pickle: bool = False) -> None:
    """Check that a registered backend detects, describes and loads a model file as the runtime expects.

    Args:
        name: The backend's entry-point name.
        path: A small, deterministic, self-contained FP32 model in that format.
        outputs: The model's outputs, if its signature does not state them.
        allow_pickle: Whether the file may be unpickled.

    Raises:
        AssertionError: The backend violates the `ModelBackend` or `Model` contract.
        ModelInvalidError: The file cannot be read, or the outputs have the wrong shape or datatype.
    """
    inspection = Inspection(allow_pickle)
    backend = configure_backend(name, inspection)
    assert (detected := detect_format(path)) == name, f"the file is detected as {detected}"
    signature = read_signature(path, name, inspection=inspection)
    assert signature.format == name, f"the signature names the format {signature.format}"
    input_specs, output_specs = resolve_specs(signature, outputs)

    with tempfile.TemporaryDirectory() as folder:
        cached = shutil.copyfile(path, Path(folder, "cached"))  # files in the model cache have no suffix
        member = Member(name="model", model=make_trusted_source(cached, signature, inspection))
        model = backend.load(member, cached, input_specs, output_specs, default_cpu_device())
        _check_attributes(model)
        batch = synthetic_inputs(model, input_specs, _BATCH_SIZE)
        expected = predict_checked(model, batch, output_specs)
        for row in range(_BATCH_SIZE):
            single = predict_checked(model, [values[row : row + 1] for values in batch], output_specs)
            gap = relative_difference([values[row : row + 1] for values in expected], single)
            assert gap <= tolerances.FP32.relative, f"row {row} gives a different output alone than in a batch"
        unchecked = backend.open_unchecked(path, signature)(batch)
        assert len(unchecked) >= len(output_specs), "open_unchecked returns too few outputs"
        _check_invalid_file(name, Path(folder, "invalid"), inspection)


def resolve_specs(
    signature: Signature, outputs: Sequence[TensorSpec]
) -> tuple[tuple[TensorSpec, ...], tuple[TensorSpec, ...]]:
    """Return the inputs and outputs of a signature. `outputs` replaces the latter, unless it is empty."""
    if outputs:
        stated = (TensorSignature(name=x.name, datatype=x.datatype, shape=(-1, *x.shape)) for x in outputs)
        signature = signature.model_copy(update={"outputs": tuple(stated)})
    return signature_specs(signature)


def predict_checked(model: Model, batch: Sequence[Array], specs: Sequence[TensorSpec]) -> list[Array]:
    """Return a copy of a model's outputs, after checking them and that the inputs are unchanged."""
    copies = [values.copy() for values in batch]
    outputs = model.predict(copies)
    check_outputs("model", outputs, specs, len(batch[0]))
    assert all(map(np.array_equal, copies, batch)), "predict modifies its inputs"
    return [values.copy() for values in outputs]


def _check_attributes(model: Model) -> None:
    attributes = read_attributes(model)
    framework = attributes.framework
    is_prefix = framework is None or (isinstance(framework, str) and "." not in framework)
    assert is_prefix, "`framework` is not a string without dots"
    for flag in (attributes.runs_file, attributes.ignores_precision):
        assert isinstance(flag, bool), "`runs_file` and `ignores_precision` must be bools"


def _check_invalid_file(name: str, path: Path, inspection: Inspection) -> None:
    path.write_bytes(b"\xff not a model")
    assert not get_backend(name).detect(path), "detect accepts an arbitrary file"
    try:
        read_signature(path, name, inspection=inspection)
    except ModelInvalidError:
        return
    raise AssertionError("read_signature accepts an arbitrary file")
