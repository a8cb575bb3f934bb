"""Conformance check for engines. Plug-in authors call `check_engine` from a test of their own."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.outputs import measure_scales, relative_difference
from ensemble_runtime.checks.tolerances import get_rounding_tolerance, get_tolerance
from ensemble_runtime.config import Device, Engines, Member, Precision, TensorSpec
from ensemble_runtime.models.backends.attributes import read_attributes
from ensemble_runtime.models.backends.base import Model, default_cpu_device, make_trusted_source
from ensemble_runtime.models.backends.checks import synthetic_inputs
from ensemble_runtime.models.backends.conformance import predict_checked, resolve_specs
from ensemble_runtime.models.backends.registry import detect_format, get_backend, read_signature
from ensemble_runtime.models.engines.base import Engine, ModelTarget
from ensemble_runtime.models.engines.registry import load_engine

_PUBLIC_KINDS = ("cpu", "gpu")
_BATCH_SIZES = (2, 1, 7, 2)
"""The last size repeats the first, because JIT compilers specialize on the second call with a shape."""


def check_engine(
    name: str,
    path: Path,
    outputs: Sequence[TensorSpec] = (),
    *,
    precision: Precision = Precision.FP32,
    device: Device | None = None,
) -> None:
    """Check that a registered engine builds an equivalent of a model, and leaves the reference model usable.

    Args:
        name: The engine's entry-point name, of the kind `cpu` or `gpu`.
        path: A small, deterministic model that the engine applies to.
        outputs: The model's outputs, if its signature does not state them.
        precision: The member's precision.
        device: The device to load the model on. The default is one CPU core.

    Raises:
        AssertionError: The engine violates the `Engine` or `Model` contract.
        ModelInvalidError: The file cannot be read, or the outputs have the wrong shape or datatype.
    """
    parts = name.split(".")
    assert len(parts) == 3 and "," not in name, "the name is not <framework>.<kind>.<name>"
    assert parts[1] in _PUBLIC_KINDS, f"the kind is {parts[1]}, expected cpu or gpu"
    engine = load_engine(name)
    assert isinstance(engine, Engine), "the entry point is not a subclass of Engine"

    target = _load_target(name, path, outputs, precision, device or default_cpu_device())
    framework = read_attributes(target.model).framework
    assert framework == parts[0], f"the model's `framework` is {framework}, so the engine is never tried"
    assert engine.applies(target), "the engine does not apply to the model"

    batches = [synthetic_inputs(target.model, target.inputs, size) for size in _BATCH_SIZES]
    expected = [predict_checked(target.model, batch, target.outputs) for batch in batches]

    def find_largest_difference(model: Model, tolerance: float = tolerances.FP32.relative) -> float:
        actual = [predict_checked(model, batch, target.outputs) for batch in batches]
        scales = measure_scales(expected, tolerance)
        return max(relative_difference(*pair, tolerance, scales) for pair in zip(expected, actual, strict=True))

    result = engine.build(target)
    assert result is not None, "build returns None"
    tolerance = engine.tolerance(target) or get_tolerance(precision, target.device.kind).relative
    difference = find_largest_difference(result, tolerance)
    assert difference <= tolerance, f"the outputs differ from the reference's by {difference:.2g}, above {tolerance:g}"

    engine.close(result)  # as for an engine that is not selected, after which the reference model serves
    rounding = get_rounding_tolerance(Precision.FP32, target.device.kind)
    is_reference_intact = find_largest_difference(target.model, rounding) <= rounding
    assert is_reference_intact, "the engine changes the reference model"


def _load_target(
    engine: str, path: Path, outputs: Sequence[TensorSpec], precision: Precision, device: Device
) -> ModelTarget:
    """Load the reference model of a member that pins the engine, since some engines skip small models otherwise."""
    signature = read_signature(path, detect_format(path))
    input_specs, output_specs = resolve_specs(signature, outputs)
    member = Member(name="model", model=make_trusted_source(path, signature), precision=precision)
    member = member.model_copy(update={"engines": Engines(pin=(engine,))})  # validation would require a digest
    model = get_backend(signature.format).load(member, path, input_specs, output_specs, device)
    return ModelTarget(member, model, path, input_specs, output_specs, device)
