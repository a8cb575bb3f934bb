"""Runs members in their possible precisions on rows of the data, and keeps their outputs and times."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from ensemble_runtime.config import DeviceKind, Member, Precision, RuntimeConfig
from ensemble_runtime.config.calibration import MAX_CALIBRATION_LENGTH, Calibration
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.data.storage.cache import fetch, fetch_member, verified_path
from ensemble_runtime.errors import EnsembleError, ModelInvalidError
from ensemble_runtime.models.engines.openvino import is_installed
from ensemble_runtime.models.evaluation.agreement import Outputs, relative_error
from ensemble_runtime.models.evaluation.metrics import Array
from ensemble_runtime.util.cpu_features import list_accelerated_precisions, select_weight_bits
from ensemble_runtime.util.installation import suggest_extras
from ensemblectl.checking.tuning.output_cache import OutputCache, Ranges, RowResults
from ensemblectl.checking.tuning.precision import MAX_TIME_RATIO
from ensemblectl.checking.tuning.report import TrialProgress
from ensemblectl.checking.tuning.trials import Trial, TrialResult, run_trials

_MIN_SHARD_SECONDS = 15
"""A trial is spread over devices in parts of at least this length, because each part loads the model again."""
_SENSITIVE_SHARE = 0.2
"""A second INT8 variant leaves out this share of the layers, if they cause at least half of the estimated error."""
_MIN_ERROR = 1e-12
"""Outputs with a smaller relative squared error were computed in FP32."""


@dataclass(eq=False)
class Variant:
    """A member in one precision, with its measurements."""

    member: Member
    name: str
    skipped: str | None = None
    """The reason why the variant cannot be used."""
    results: RowResults | None = None
    """Everything that is known, also from earlier commands."""
    requested: Array = field(default_factory=lambda: np.arange(0))
    """The rows that this command has used so far."""

    @property
    def seconds(self) -> float:
        """The device time per row. Only requested rows count, so that a repeated command decides as the first did."""
        assert self.results is not None
        is_timed = ~np.isnan(self.results.seconds)
        counts = is_timed & np.isin(self.results.rows, self.requested)
        return float(self.results.seconds[counts if counts.any() else is_timed].mean())

    @property
    def memory_bytes(self) -> int:
        """The memory of the loaded model."""
        assert self.results is not None
        return self.results.memory_bytes

    def get_outputs(self, rows: Array) -> Outputs:
        """Return the outputs for rows that have been measured."""
        assert self.results is not None
        return self.results.take(rows)

    def find_missing_rows(self, rows: Array) -> Array:
        """Return those of the rows that the variant has never run."""
        return rows if self.results is None else rows[~np.isin(rows, self.results.rows)]


class VariantRunner:
    """Measures variants of an ensemble's members. Shadows are left out."""

    def __init__(self, config: RuntimeConfig, folder: Path, cache: Path, emit: Callable[[object], None]) -> None:
        """Fetch the models.

        Args:
            config: The ensemble. Its cells name the devices that may run each member.
            folder: The rows, as `run_trials` reads them.
            cache: The folder for fetched models.
            emit: Receives progress records.
        """
        self._config = config
        self._folder = folder
        self._emit = emit
        self.members = [member for member in config.members if not member.shadow]
        self._files = {member.name: fetch_member(member, cache) for member in self.members}
        self._stacking = None if config.combination.model is None else fetch(config.combination.model, cache)
        self._cache = OutputCache(config, folder, self._files)
        devices = {device.name: device for device in config.devices}
        self._kinds = {cell.member: devices[cell.device].kind for cell in config.cells}

    @property
    def stacking_model(self) -> Path | None:
        """The file of `combination.model`."""
        return None if self._stacking is None else verified_path(self._stacking)

    def open_variant(self, member: Member, name: str = "") -> Variant:
        """Return a member in its own precision, with the results that earlier commands have stored."""
        return Variant(member, name or member.precision.value, results=self._cache.read_results(member))

    def measure_references(self, rows: Array) -> list[Variant]:
        """Run the members in FP32, or as they are if their file has another precision.

        Raises:
            EnsembleError: A member cannot be loaded, or fails on the rows.
        """
        members = [
            member if member.precision.full else _set_precision(member, Precision.FP32) for member in self.members
        ]
        references = [self.open_variant(member) for member in members]
        errors = self.measure(references, rows, "running FP32")
        for index, member in enumerate(self.members):
            error = errors.get(references[index])
            if isinstance(error, ModelInvalidError) and not member.precision.full:
                references[index] = self.open_variant(member)
            elif error is not None:
                raise error
        self.require(references, rows, "running FP16 files")
        return references

    def measure_variants(self, references: Sequence[Variant], calibration: Array, rows: Array) -> list[list[Variant]]:
        """Return all variants of each member, the reference first, with the reason for those that cannot be used.

        Args:
            references: The result of `measure_references` for `rows`.
            calibration: The rows that give the INT8 ranges.
            rows: The rows on which the variants are timed.
        """
        quantized = [x for x in references if self._explain_unavailable(x.member, Precision.INT8) is None]
        ranges = self._calibrate(quantized, calibration)
        variants = []
        for reference in references:
            own = [reference, *(self._open_precision(reference, x) for x in (Precision.BF16, Precision.FP16))]
            if reference in ranges:
                own += self._open_int8(reference.member, ranges[reference])
            else:
                own.append(self._open_precision(reference, Precision.INT8))
            variants.append(own)
        tried = [variant for own in variants for variant in own[1:] if variant.skipped is None]
        self.measure(tried, rows, "trying precisions")
        for reference, *others in variants:
            for variant in others:
                variant.skipped = variant.skipped or _explain_useless(reference, variant, rows)
        return variants

    def require(self, variants: Sequence[Variant], rows: Array, activity: str) -> None:
        """Like `measure`, but raise the first error."""
        for error in self.measure(variants, rows, activity).values():
            raise error

    def measure(self, variants: Sequence[Variant], rows: Array, activity: str) -> dict[Variant, EnsembleError]:
        """Run variants on the rows that they lack. Mark those that fail as skipped, and return their errors."""
        shards = [(x, part) for x in sorted(variants, key=self._rank_by_size) for part in self._split_rows(x, rows)]
        trials = [self._make_trial(variant, part) for variant, part in shards]
        costs = [1.0 if variant.results is None else variant.seconds for variant, _ in shards]
        errors = {}
        for (variant, part), result in zip(shards, self._run(activity, trials, costs), strict=True):
            if isinstance(result, EnsembleError):
                errors[variant] = result
                variant.skipped = str(result).removeprefix(f"member '{variant.member.name}': ")
            else:
                self._add_results(variant, RowResults.from_trial(part, result))
        for variant in variants:
            variant.requested = np.union1d(variant.requested, rows)
        return errors

    def _rank_by_size(self, variant: Variant) -> float:
        """Return a sort key that starts the longest trials first."""
        return -(self._files[variant.member.name].size if variant.results is None else variant.seconds)

    def _split_rows(self, variant: Variant, rows: Array) -> list[Array]:
        missing = variant.find_missing_rows(rows)
        if not len(missing):
            return []
        shards = 1 if variant.results is None else int(variant.seconds * len(missing) / _MIN_SHARD_SECONDS)
        return np.array_split(missing, max(1, min(shards, len(self._config.devices), len(missing))))

    def _add_results(self, variant: Variant, results: RowResults) -> None:
        variant.results = results if variant.results is None else variant.results.join(results)
        self._cache.write_results(variant.member, variant.results)

    def _calibrate(self, references: Sequence[Variant], rows: Array) -> dict[Variant, Ranges | EnsembleError]:
        calibrations: dict[Variant, Ranges | EnsembleError] = {}
        for reference in references:
            stored = self._cache.read_ranges(reference.member, rows)
            if stored is not None:
                calibrations[reference] = stored
        missing = [reference for reference in references if reference not in calibrations]
        trials = [self._make_trial(reference, rows, calibrates=True) for reference in missing]
        for reference, result in zip(missing, self._run("calibrating", trials, [1.0] * len(trials)), strict=True):
            if isinstance(result, EnsembleError):
                calibrations[reference] = result
                continue
            calibrations[reference] = result.ranges
            self._cache.write_ranges(reference.member, rows, result.ranges)
            self._add_results(reference, RowResults.from_trial(rows, result, is_timed=False))
        return calibrations

    def _open_precision(self, reference: Variant, precision: Precision) -> Variant:
        member = _set_precision(reference.member, precision)
        reason = self._explain_unavailable(reference.member, precision)
        return self.open_variant(member) if reason is None else Variant(member, precision.value, reason)

    def _open_int8(self, member: Member, ranges: Ranges | EnsembleError) -> list[Variant]:
        """Return a variant with all layers in INT8, and perhaps one without the most sensitive layers."""
        if isinstance(ranges, EnsembleError) or not ranges:
            reason = str(ranges) if isinstance(ranges, EnsembleError) else "no layer can be quantized"
            return [Variant(_set_precision(member, Precision.INT8), "INT8", reason)]
        variants = []
        for name, omitted in _list_omitted_layers(ranges).items():
            tensors = {tensor: bounds for tensor, (bounds, _) in ranges.items() if tensor not in omitted}
            text = Calibration(
                model=str(member.model.sha256), tensors=tensors, weight_bits=select_weight_bits()
            ).encode()
            variant = self.open_variant(_set_precision(member, Precision.INT8, text), name)
            if len(text) > MAX_CALIBRATION_LENGTH:
                variant.skipped = "too many layers for a manifest"
            variants.append(variant)
        return variants

    def _explain_unavailable(self, member: Member, precision: Precision) -> str | None:
        if member.precision is not Precision.FP32:
            return f"the member is fixed to {member.precision.value}"
        if member.dropout or member.partition is not None:
            return f"the member has `{'dropout' if member.dropout else 'partition'}`"
        if precision is Precision.INT8 and not member.can_quantize:
            return "needs an ONNX model"
        if format_info(member.model.format).is_tabular:
            return "its library has no such precision"
        if self._kinds[member.name] is DeviceKind.GPU:
            return "needs a CPU" if precision is Precision.INT8 else None
        if precision is Precision.INT8 and select_weight_bits() == 7:
            return None  # ONNX Runtime runs it on any CPU, and the measurement shows whether it helps
        if precision.value not in list_accelerated_precisions():
            return "this CPU has no instructions for it"
        if format_info(member.model.format).has_fixed_precision and not is_installed():
            return f"needs OpenVINO; {suggest_extras('openvino')}"
        return None

    def _make_trial(self, variant: Variant, rows: Array, *, calibrates: bool = False) -> Trial:
        return Trial(variant.member, self._files[variant.member.name].without_lease(), rows, calibrates)

    def _run(self, activity: str, trials: Sequence[Trial], costs: Sequence[float]) -> list[TrialResult | EnsembleError]:
        """Run trials, and emit the finished share of their work. `costs` are their relative times per row."""
        total = sum(cost * len(trial.rows) for cost, trial in zip(costs, trials, strict=True))
        done = 0.0

        def report(index: int, rows: int) -> None:
            nonlocal done
            done += costs[index] * rows
            self._emit(TrialProgress(activity=activity, done=done / total))

        if trials:
            report(0, 0)
        return run_trials(self._config, self._folder, trials, report)


def measure_own_error(reference: Variant, variant: Variant, rows: Array) -> float | None:
    """Return the error of a member's floating-point outputs, or None if it has none."""
    pairs = zip(reference.get_outputs(rows), variant.get_outputs(rows), strict=True)
    return max((relative_error(*pair) for pair in pairs if pair[0].dtype.kind == "f"), default=None)


def _explain_useless(reference: Variant, variant: Variant, rows: Array) -> str | None:
    if variant.seconds > MAX_TIME_RATIO * reference.seconds:
        return "not clearly faster"
    error = measure_own_error(reference, variant, rows)
    if error is not None and error < _MIN_ERROR:
        return "the model ignores this precision"
    return None


def _set_precision(member: Member, precision: Precision, calibration: str | None = None) -> Member:
    return member.model_copy(update={"precision": precision, "calibration": calibration})


def _list_omitted_layers(ranges: Ranges) -> dict[str, list[str]]:
    """Return the inputs of the layers that keep their floats, by the name of the variant."""
    errors = {name: error for name, (_, error) in ranges.items()}
    sensitive = sorted(errors, key=errors.__getitem__, reverse=True)[: round(_SENSITIVE_SHARE * len(errors))]
    is_concentrated = 2 * sum(errors[name] for name in sensitive) >= sum(errors.values()) > 0
    return {"INT8": [], "INT8 partly": sensitive} if is_concentrated else {"INT8": []}
