"""Compares the copies of torch modules, which `save` exports, with the user's own modules.

A composed program runs on those copies, as a server does. A check against its runs alone would share their faults.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from ensemble_runtime.checks.comparators import compare_labels, compare_values, measure_differences, measure_scale
from ensemble_runtime.checks.results import PairedValues
from ensemble_runtime.checks.tolerances import COMPILED_HALF, FP32, TF32, is_reduced_precision
from ensemble_runtime.programs.transforms.base import Array, Tensors, take_row
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.reading.definition import Kind, LiveModel
from ensemblectl.saving.reading.plain_results import is_json_result
from ensemblectl.saving.running.equality import is_same_output
from ensemblectl.saving.running.plain import EnsembleRun, Flat, PlainEnsemble
from ensemblectl.saving.tensors.rules import RuleSetup
from ensemblectl.saving.tensors.signature import SavedSignature
from ensemblectl.util.messages import format_names

if TYPE_CHECKING:
    from ensemblectl.saving.observing.live_modules import LiveModule

OwnOutputs = Mapping[str, Sequence[Flat]]
"""By the user's name of each torch module, its own output in each run."""

_FAULTY_SHARE = 0.5


def run_own_models(
    plain: PlainEnsemble, runs: Sequence[EnsembleRun], show_progress: Callable[[str], None], warnings: list[str]
) -> OwnOutputs:
    """Run the user's torch code as it is on the arguments of these runs. Other members have run that way already.

    Raises:
        SaveError: A copy differs from its module by more than rounding, or eval mode would change a module's output.
    """
    own_outputs = {}
    names_by_note: dict[str, list[str]] = {}
    for model in plain.definition.models:
        if model.kind is not Kind.TORCH and model.needed_mode is None:
            continue
        show_progress(f"comparing '{model.name}' with its copy")
        notes: list[str] = []
        run_own = _run_module if model.kind is Kind.TORCH else _run_callable
        outputs = run_own(plain, model, runs, notes)
        if outputs is not None:
            own_outputs[model.name] = outputs
        for text in notes:
            names_by_note.setdefault(text, []).append(model.name)
    warnings += [f"{format_names(names)}: {text}" for text, names in names_by_note.items()]

    mode = plain.definition.functions_mode
    if mode is not None and mode.has_changed_calls:
        warnings.append("the functions use a GPU, but are checked and served on the CPU; save one `predict` to keep it")
    return own_outputs


def _run_module(
    plain: PlainEnsemble, model: LiveModel, runs: Sequence[EnsembleRun], notes: list[str]
) -> list[Flat] | None:
    from ensemblectl.saving.observing.live_modules import LiveModule  # it imports torch

    live = LiveModule(model.original)
    notes += _list_changes(live)
    try:
        with live.preserve_state(in_eval_mode=True):
            outputs = [_predict(plain, model, live, run) for run in runs]
    except SaveError as error:  # its caller may have to place the arguments in some other way
        notes.append(f"only a copy on the CPU is checked, because in {live.setting}, {error}")
        return None
    _check_mode(plain, model, live, runs[0], outputs[0])
    _check_copy(model, live, [run.outputs[model.name] for run in runs], outputs)
    return outputs


def _run_callable(
    plain: PlainEnsemble, model: LiveModel, runs: Sequence[EnsembleRun], notes: list[str]
) -> list[Flat] | None:
    from ensemblectl.saving.reading.cpu_calls import call_as_written  # it imports torch

    assert model.mode is not None
    if model.mode.has_seen_halves:
        notes.append("its 16-bit floats are served as float32; see the member's `precision`")
    live = call_as_written(model.original, model.mode)
    try:
        outputs = [_predict(plain, model, live, run) for run in runs]
    except SaveError as error:
        notes.append(f"it is checked only on the CPU, because on its own device, {error}")
        return None
    tolerance = (COMPILED_HALF if model.mode.has_seen_halves or _uses_autocast(model) else TF32).relative
    if _has_mismatch(outputs, [run.outputs[model.name] for run in runs], tolerance):
        raise SaveError(
            f"member '{model.name}': on the CPU in float32, its output differs by more than {tolerance:.1%}; "
            "remove its branches on the device, or rule out rounding with `.float().cpu()`"
        )
    return outputs


def _uses_autocast(model: LiveModel) -> bool:
    return model.mode is not None and model.mode.autocast_precision is not None


def _predict(plain: PlainEnsemble, model: LiveModel, live: Callable[..., object], run: EnsembleRun) -> Flat:
    output = plain.predict(replace(model, model=live), run.arguments[model.function])
    # FP16 would overflow in the comparison.
    leaves = [values.astype(np.float32) if values.dtype == np.float16 else values for values in output.leaves]
    return Flat(output.structure, leaves)


def _list_changes(live: LiveModule) -> list[str]:
    """Describe how the served model differs from the user's."""
    notes = []
    if live.method is not None:
        notes.append(f"it has no `forward`, so `{live.method}` is served")
    layers = live.list_training_layers()
    if live.is_training:
        notes.append("in training mode, but served in eval mode, without dropout; call `eval()` to confirm that")
    elif layers:
        notes.append(f"the layers {format_names(layers)} are in training mode, but served in eval mode")
    if live.has_halves:
        notes.append(f"{live.setting} is stored as float32, in twice the size; see the member's `precision`")
    return notes


def _check_mode(plain: PlainEnsemble, model: LiveModel, live: LiveModule, run: EnsembleRun, in_eval_mode: Flat) -> None:
    """Reject a module in eval mode whose output depends on layers that were switched back, as in MC dropout."""
    layers = live.list_training_layers()
    if live.is_training or not layers:
        return
    with live.preserve_state(in_eval_mode=False):
        as_it_is = plain.prober.attempt(_predict, plain, model, live, run)  # BatchNorm may reject a single row
    if as_it_is is None or not is_same_output(in_eval_mode, as_it_is):
        raise SaveError(
            f"member '{model.name}' is in eval mode, but its output depends on layers in training mode "
            f"({format_names(layers)}), and a server would switch their dropout or batch statistics off; call "
            "`eval()` on it, or make the dropout masks an input that your function derives from the record"
        )


def _check_copy(model: LiveModel, live: LiveModule, copied: Sequence[Flat], own: Sequence[Flat]) -> None:
    tolerance = COMPILED_HALF.relative if _uses_autocast(model) else live.tolerance
    if not _has_mismatch(own, copied, tolerance):
        return
    cause = "a hook may refer to the original, or it may be random or keep state between calls"
    remedy = "let `forward` compute its output from its arguments alone"
    if live.is_training:
        remedy = f"call `eval()` on it, and {remedy}"
    if is_reduced_precision(tolerance):
        remedy += ", or rule out rounding with `.float().cpu()`"
    raise SaveError(
        f"member '{model.name}': its copy for serving differs from your module ({live.setting}) by more than "
        f"{tolerance:.1%}; {cause}; {remedy}"
    )


def _has_mismatch(expected: Sequence[Flat], actual: Sequence[Flat], tolerance: float) -> bool:
    """Return whether rounding cannot explain the difference in some array of the output."""
    if any(one.structure != other.structure for one, other in zip(expected, actual, strict=True)):
        return True
    for leaf in range(min(len(flat.leaves) for flat in expected)):
        wanted = [np.atleast_1d(flat.leaves[leaf]) for flat in expected]
        found = [np.atleast_1d(flat.leaves[leaf]) for flat in actual]
        mismatches = _measure_row_errors(wanted, found, tolerance) > tolerance
        # With fewer bits, a row near a threshold can be far off. A faulty copy is off for most rows.
        least_share = _FAULTY_SHARE if is_reduced_precision(tolerance) else 0
        if mismatches.any() and mismatches.mean() >= least_share:
            return True
    return False


def _measure_row_errors(expected: Sequence[Array], actual: Sequence[Array], tolerance: float) -> Array:
    """Return the relative error of each row, given one array of the output in each run."""
    is_reduced = is_reduced_precision(tolerance)
    filled = [values for values in expected if values.size]
    scale = measure_scale(filled, per_row=is_reduced, may_be_probabilities=True)
    errors = [np.zeros(0)]
    for wanted, found in zip(expected, actual, strict=True):
        if wanted.shape != found.shape:
            if not is_reduced:  # rounding changes the number of detections, which `measure_drift` reports
                errors.append(np.array([np.inf]))
        elif wanted.size and wanted.dtype.kind == "f":
            errors.append(compare_values(wanted, found, scale, per_row=is_reduced).max(axis=1))
        elif wanted.size:
            errors.append(compare_labels(wanted, found))
    return np.concatenate(errors)


def measure_drift(
    plain: PlainEnsemble,
    signature: SavedSignature,
    rule: RuleSetup | None,
    runs: Sequence[EnsembleRun],
    own_outputs: OwnOutputs,
    warnings: list[str],
) -> float:
    """Return the largest difference between the stored results and those of the user's own modules.

    The stored results are those of the copies, because a replica in FP32 could not reproduce the rounding of FP16.
    Results that differ in a label or a shape have no such difference, so a warning counts them.
    """
    if not own_outputs:
        return 0.0
    largest = 0.0
    changed_names: set[str] = set()
    changed_records = 0
    records = 0
    for index, run in enumerate(runs):
        outputs = {name: flats[index] for name, flats in own_outputs.items()}
        stored = _compute_results(plain, signature, rule, run)
        own = _compute_results(plain, signature, rule, replace(run, outputs={**run.outputs, **outputs}))
        for stored_result, own_result in zip(stored, own, strict=True):
            differences = _measure_result_differences(stored_result, own_result)
            changed = {name for name, difference in differences.items() if difference == np.inf}
            largest = max([largest, *(differences[name] for name in differences.keys() - changed)])
            changed_names |= changed
            changed_records += bool(changed)
            records += 1
    if changed_records:
        warnings.append(
            f"{format_names(sorted(changed_names))}: {changed_records} of {records} records get another label or "
            "shape than from your own modules, which round differently on their device or in their precision"
        )
    return largest


def _compute_results(
    plain: PlainEnsemble, signature: SavedSignature, rule: RuleSetup | None, run: EnsembleRun
) -> Sequence[Tensors]:
    if rule is None or plain.definition.has_postprocess:
        return plain.combine(run.sample, run.outputs)
    combined = rule.compute_results(signature.members, run.outputs)
    return [take_row(combined, row) for row in range(count_rows(combined))]


def _measure_result_differences(stored: Tensors, own: Tensors) -> dict[str, float]:
    """Return the absolute difference of each result. It is infinite for another label or shape."""
    differences = {}
    for name, values in stored.items():
        if name not in own or np.shape(own[name]) != np.shape(values):
            differences[name] = np.inf
            continue
        if is_json_result(values) and is_json_result(own[name]):
            paired = PairedValues(name, [0], [own[name]], [values], is_json=True)
            differences[name] = paired.compare(FP32).largest_difference
            continue
        errors = measure_differences(np.atleast_1d(own[name]), np.atleast_1d(values))
        has_other_labels = np.asarray(values).dtype.kind != "f" and errors.any()
        differences[name] = np.inf if has_other_labels else float(errors.max(initial=0))
    return differences
