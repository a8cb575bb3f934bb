"""Chooses the members' precisions, so that the combined output still agrees with FP32 on new data.

The rows are split at random. Calibration rows give the INT8 ranges. Search rows give the time and the error of each
variant of each member, and from those a sequence of ever cheaper and less exact combinations. Test rows then test the
sequence in order, until a combination may disagree too often. As in `cascade_search`, such fixed-sequence testing needs
no correction for multiple comparisons, and a poor sequence can only cost speed.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import Field

from ensemble_runtime.config import DeviceKind, Member, Precision, RuntimeConfig, Schema, TensorSpec
from ensemble_runtime.config.calibration import MAX_CALIBRATION_LENGTH, Calibration
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.engines.openvino import is_installed
from ensemble_runtime.errors import DataError, EnsembleError, ModelInvalidError
from ensemble_runtime.evaluation.agreement import (
    CONFIDENCE,
    Agreement,
    OfflineCombiner,
    Outputs,
    find_finite_rows,
    find_lower_bound,
    is_established,
    measure_labels,
    relative_error,
    select_measure,
)
from ensemble_runtime.evaluation.metrics import Array
from ensemble_runtime.evaluation.trials import Trial, TrialResult, join_rows, run_trials
from ensemble_runtime.storage.cache import fetch, fetch_member, verified_path
from ensemble_runtime.util.cpu_features import list_accelerated_precisions
from ensemble_runtime.util.installation import suggest_extras

_MIN_SAMPLE_ROWS, _MAX_SAMPLE_ROWS, _SAMPLE_DIVISOR = 32, 256, 16
"""Calibration and search each take a sixteenth of the rows, within these limits."""
_MAX_TIME_RATIO = 0.85
"""A variant, and a combination, must take at most this share of the time of FP32. Smaller gains are mostly noise."""
_MAX_STEP_RATIO, _MAX_STEPS = 0.95, 16
_TEST_SECONDS = 240
"""Unless the user sets a row limit, the test uses the rows that take this long, but at least twice the minimum."""
_MIN_SHARD_SECONDS = 15
"""A trial is spread over devices in parts of at least this length, because each part loads the model again."""
_SENSITIVE_SHARE = 0.2
"""A second INT8 variant leaves out this share of the layers, if they cause at least half of the estimated error."""
_MIN_ERROR = 1e-12
"""Outputs with a smaller relative squared error were computed in FP32."""
_TIE_BREAK = 1e-4


class OptimizationRequest(Schema):
    """The input of `optimize_precision`."""

    config: RuntimeConfig = Field(description="Its cells name the devices that may run each member.")
    folder: Path = Field(description="The rows, as `run_trials` reads them, and `truth.npy` with `labelled`.")
    rows: int = Field(ge=1)
    agreement: float = Field(gt=0.5, lt=1)
    tolerance: float = Field(gt=0, lt=1)
    max_rows: int | None = Field(None, ge=1)
    labelled: TensorSpec | None = Field(None, description="The output that the labels belong to.")
    preview: bool = Field(False, description="Only write the FP32 result of `labelled` for some rows to `preview.npy`.")


@dataclass(eq=False)
class _Variant:
    """A member in one precision, with its measurements."""

    member: Member
    name: str
    skipped: str | None = None
    """The reason why the variant cannot be used."""
    outputs: dict[str, Outputs] = field(default_factory=dict)
    """By the name of the rows' set."""
    runs: list[tuple[int, TrialResult]] = field(default_factory=list)
    """The number of rows and the result of each trial."""

    @property
    def seconds(self) -> float:
        return sum(result.seconds for _, result in self.runs) / sum(rows for rows, _ in self.runs)

    @property
    def memory_bytes(self) -> int:
        return self.runs[-1][1].memory_bytes

    @property
    def unknown_categories(self) -> Counter[str]:
        """The rows with an unknown category among those that it has run, by column."""
        return sum((result.unknown_categories for _, result in self.runs), Counter())


_Choice = tuple[_Variant, ...]
"""One variant for each member."""


def count_test_rows_needed(agreement: float) -> int:
    """Return the fewest test rows that can establish an agreement, which they do only if all of them agree."""
    return math.ceil(math.log(1 - CONFIDENCE) / math.log(agreement))


def split_rows(rows: int, agreement: float, max_rows: int | None = None) -> dict[str, Array]:
    """Return disjoint random sets of row indices for `calibration`, `search` and `test`.

    Raises:
        DataError: Too few rows remain for the test.
    """

    def count_sample_rows(total: int) -> int:
        return min(max(total // _SAMPLE_DIVISOR, _MIN_SAMPLE_ROWS), _MAX_SAMPLE_ROWS)

    order = np.random.default_rng(0).permutation(rows)[:max_rows]  # data is often sorted by class
    sample, needed = count_sample_rows(len(order)), count_test_rows_needed(agreement)
    if len(order) - 2 * sample < needed:
        least = next(total for total in count(needed) if total - 2 * count_sample_rows(total) >= needed)
        raise DataError(
            f"{'data' if len(order) == rows else '--max-rows'}: {len(order):,} rows are too few to establish an "
            f"agreement of {agreement:g}; use at least {least:,}, better {3 * least:,}, or lower --agreement"
        )
    return dict(zip(("calibration", "search", "test"), np.split(order, [sample, 2 * sample]), strict=True))


def order_choices(options: Sequence[Sequence[tuple[float, float]]]) -> list[tuple[int, ...]]:
    """Return ever cheaper combinations, each of which adds the least error for the time that it saves.

    Args:
        options: For each member, the cost and the error of its variants, the reference first. Errors of different
            members are independent, and therefore add up.

    Returns:
        For each step, the index of each member's variant. The combination of references is not included.
    """

    def cost(choice: Sequence[int]) -> float:
        return sum(own[i][0] for own, i in zip(options, choice, strict=True))

    path = [(0,) * len(options)]
    while moves := [
        ((error - own[now][1]) / (own[now][0] - seconds), member, variant)
        for member, (own, now) in enumerate(zip(options, path[-1], strict=True))
        for variant, (seconds, error) in enumerate(own)
        if seconds < own[now][0]
    ]:
        _, member, variant = min(moves)
        path.append((*path[-1][:member], variant, *path[-1][member + 1 :]))
    # Each test may fail by chance and end the sequence, so only steps that are worth it are kept.
    ratio = min(_MAX_STEP_RATIO, (cost(path[-1]) / cost(path[0])) ** (1 / _MAX_STEPS))
    steps: list[tuple[int, ...]] = []
    for choice in (choice for choice in path if cost(choice) <= _MAX_TIME_RATIO * cost(path[0])):
        if not steps or choice == path[-1] or cost(choice) <= ratio * cost(steps[-1]):
            steps.append(choice)
    return steps


def optimize_precision(request: OptimizationRequest, cache: Path, emit: Callable[[object], None]) -> dict[str, Any]:
    """Return the report with the chosen precisions; `emit` receives progress records.

    Raises:
        EnsembleError: There are too few rows, or a member cannot be loaded or fails on the data in FP32.
    """
    return _Optimization(request, cache, emit).run()


class _Optimization:
    def __init__(self, request: OptimizationRequest, cache: Path, emit: Callable[[object], None]) -> None:
        self._request, self._config, self._emit = request, request.config, emit
        self._rows = split_rows(request.rows, request.agreement, request.max_rows)
        self._members = [member for member in self._config.members if not member.shadow]
        self._files = {member.name: fetch_member(member, cache) for member in self._members}
        stacking = self._config.combination.model
        self._stacking = None if stacking is None else fetch(stacking, cache)
        devices = {device.name: device for device in self._config.devices}
        self._kinds = {cell.member: devices[cell.device].kind for cell in self._config.cells}

    def run(self) -> dict[str, Any]:
        reference = self._measure_references()
        costs = {variant.member.name: variant.seconds for variant in reference}
        model = None if self._stacking is None else verified_path(self._stacking)
        self._combiner = OfflineCombiner(self._config, model, costs)
        expected, loads = self._combine(reference, "search")
        if self._request.preview and self._request.labelled is not None:
            names = [spec.name for spec in self._config.outputs]
            np.save(self._request.folder / "preview.npy", expected[names.index(self._request.labelled.name)])
            return {}
        self._agreement = Agreement(self._config, self._request.tolerance, expected)
        variants = self._measure_variants(reference)
        usable = [[variant for variant in own if variant.skipped is None] for own in variants]
        options = [
            [(load * variant.seconds, self._measure_error(reference, expected, i, variant)) for variant in own]
            for i, (own, load) in enumerate(zip(usable, loads, strict=True))
        ]
        steps = [tuple(own[i] for own, i in zip(usable, step, strict=True)) for step in order_choices(options)]
        tests = self._test(reference, steps)
        return self._report(reference, variants, steps, tests)

    def _measure_references(self) -> _Choice:
        """Run the members in FP32, or as they are if their file has another precision."""
        references = [
            _Variant(m, m.precision.value) if m.precision.full else _with_precision(m, Precision.FP32)
            for m in self._members
        ]
        errors = self._measure(references, "search", "running FP32")
        retried = {
            i: _Variant(member, member.precision.value)
            for i, member in enumerate(self._members)
            if isinstance(errors.get(references[i]), ModelInvalidError) and not member.precision.full
        }
        for i, variant in retried.items():
            del errors[references[i]]
            references[i] = variant
        for error in (errors | self._measure(list(retried.values()), "search", "running FP16 files")).values():
            raise error
        return tuple(references)

    def _measure_variants(self, reference: _Choice) -> list[list[_Variant]]:
        """Return all variants of each member, the reference first, with the reason for those that cannot be used."""
        variants = [[own] for own in reference]
        for own in variants:
            for precision in (Precision.BF16, Precision.FP16, Precision.INT8):
                own.append(_with_precision(own[0].member, precision))
                own[-1].skipped = self._explain_unavailable(own[0].member, precision)
        quantized = [own for own in variants if own[-1].skipped is None]
        trials = [self._make_trial(own[0], self._rows["calibration"], calibrates=True) for own in quantized]
        for own, result in zip(quantized, self._run("calibrating", trials), strict=True):
            own[-1:] = _make_int8_variants(own[-1], result)
        tried = [variant for own in variants for variant in own[1:] if variant.skipped is None]
        self._measure(tried, "search", "trying precisions")
        for full, variant in ((own[0], variant) for own in variants for variant in own[1:] if variant.skipped is None):
            if variant.seconds > _MAX_TIME_RATIO * full.seconds:
                variant.skipped = "not clearly faster"
            elif (error := _measure_own_error(full, variant)) is not None and error < _MIN_ERROR:
                variant.skipped = "the model ignores this precision"
        return variants

    def _explain_unavailable(self, member: Member, precision: Precision) -> str | None:
        if member.precision is not Precision.FP32:
            return f"the member is fixed to {member.precision.value}"
        if member.dropout or member.partition is not None:
            return f"the member has `{'dropout' if member.dropout else 'partition'}`"
        if precision is Precision.INT8 and not member.can_quantize:
            return "needs an ONNX model"
        if self._kinds[member.name] is DeviceKind.GPU:
            return "needs a CPU" if precision is Precision.INT8 else None
        if precision.value not in list_accelerated_precisions():
            return "this CPU has no instructions for it"
        if format_info(member.model.format).has_fixed_precision and not is_installed():
            return f"needs OpenVINO; {suggest_extras('openvino')}"
        return None

    def _measure_error(self, reference: _Choice, expected: Outputs, member: int, variant: _Variant) -> float:
        """Return the error of the combined output if only one member changes. Votes often hide it, which is a tie."""
        if variant is reference[member]:
            return 0.0
        actual, _ = self._combine((*reference[:member], variant, *reference[member + 1 :]), "search")
        own = _measure_own_error(reference[member], variant) or 0.0
        return self._agreement.measure_error(expected, actual) + _TIE_BREAK * own

    def _test(self, reference: _Choice, steps: Sequence[_Choice]) -> list[dict[str, Any]]:
        """Test the steps in order, up to the first that fails."""
        request, needed = self._request, count_test_rows_needed(self._request.agreement)
        seconds = sum(variant.seconds for variant in {x for choice in (reference, *steps) for x in choice})
        affordable = int(_TEST_SECONDS * len(self._config.devices) / seconds) // needed * needed
        limit = request.max_rows or max(affordable, 2 * needed)
        self._rows["test"] = self._rows["test"][: limit if steps else 0]
        if not steps:
            return []
        for error in self._measure(reference, "test", "testing FP32").values():
            raise error
        expected, _ = self._combine(reference, "test")
        usable = find_finite_rows(expected)
        if (rows := int(usable.sum())) < needed:
            raise DataError(
                f"data: only {rows:,} of {len(usable):,} test rows have a result without NaN, and {needed:,} are "
                "needed; fill in the missing values"
            )
        tests: list[dict[str, Any]] = []
        for number, step in enumerate(steps, 1):
            new = [variant for variant in step if "test" not in variant.outputs]
            if self._measure(new, "test", f"testing candidate {number} of {len(steps)}"):
                return [*tests, {"verdict": "failed"}]
            before, after = ([x[usable] for x in each] for each in (expected, self._combine(step, "test")[0]))
            disagreeing = int((~self._agreement.find_agreeing_rows(before, after)).sum())
            test: dict[str, Any] = {
                "verdict": "passed" if is_established(request.agreement, disagreeing, rows) else "disagrees",
                "rows": rows,
                "agreement": 1 - disagreeing / rows,
                "agreementLowerBound": find_lower_bound(disagreeing, rows),
            }
            if request.labelled is not None:
                truth = np.load(request.folder / "truth.npy")[self._rows["test"][usable]]
                metric, old = measure_labels(self._config, request.labelled, truth, before)
                _, changed = measure_labels(self._config, request.labelled, truth, after)
                test["metric"] = {"name": metric.name, "fp32": metric.reduce(old), "optimized": metric.reduce(changed)}
                is_worse = metric.loss(changed) > metric.loss(old) and not metric.is_within_chance(changed, old)
                if is_worse and test["verdict"] == "passed":
                    test["verdict"] = "worse"
            tests.append(test)
            if test["verdict"] != "passed":
                break
        return tests

    def _report(
        self,
        reference: _Choice,
        variants: Sequence[Sequence[_Variant]],
        steps: Sequence[_Choice],
        tests: Sequence[dict[str, Any]],
    ) -> dict[str, Any]:
        def describe(choice: _Choice) -> dict[str, Any]:
            seconds, full = (self._measure_seconds(each) for each in (choice, reference))
            memory = sum(variant.memory_bytes for variant in choice)
            return {"speedup": full / seconds, "secondsPerRow": seconds, "memoryBytes": memory}

        passed = sum(test["verdict"] == "passed" for test in tests)
        chosen, full = steps[passed - 1] if passed else reference, describe(reference)
        result: dict[str, Any] = {"agreement": 1.0, "agreementLowerBound": 1.0}
        if passed:
            result = {key: value for key, value in tests[passed - 1].items() if key not in ("verdict", "rows")}
        elif tests and (metric := tests[0].get("metric")):
            result["metric"] = metric | {"optimized": metric["fp32"]}
        verdicts = [*tests, *[{"verdict": "untested"}] * (len(steps) - len(tests))]
        return {
            "rows": {"given": self._request.rows} | {name: len(rows) for name, rows in self._rows.items()},
            "targetAgreement": self._request.agreement,
            "confidence": CONFIDENCE,
            "tolerance": self._request.tolerance,
            "measures": {x.name: name for x in self._config.outputs if (name := select_measure(self._config, x))},
            **describe(chosen),
            **result,
            "fp32SecondsPerRow": full["secondsPerRow"],
            "fp32MemoryBytes": full["memoryBytes"],
            "unknownCategories": {x.member.name: x.unknown_categories for x in reference if x.unknown_categories},
            "members": [
                {"name": x.member.name, "variant": x.name, "precision": x.member.precision.value}
                | {"calibration": x.member.calibration, "variants": list(map(_describe_variant, own))}
                for x, own in zip(chosen, variants, strict=True)
            ],
            "candidates": [
                {"precisions": {x.member.name: x.name for x in step}} | describe(step) | verdict
                for step, verdict in zip(steps, verdicts, strict=True)
            ],
        }

    def _measure_seconds(self, choice: _Choice) -> float:
        """Return the device time per row, in a cascade for the rows that reach each member."""
        _, loads = self._combine(choice, "test" if all("test" in x.outputs for x in choice) else "search")
        return float(loads @ [variant.seconds for variant in choice])

    def _combine(self, choice: _Choice, rows: str) -> tuple[Outputs, Array]:
        return self._combiner.combine([variant.outputs[rows] for variant in choice])

    def _make_trial(self, variant: _Variant, rows: Array, *, calibrates: bool = False) -> Trial:
        return Trial(variant.member, self._files[variant.member.name].without_lease(), rows, calibrates)

    def _measure(self, variants: Sequence[_Variant], rows: str, activity: str) -> dict[_Variant, EnsembleError]:
        """Store the outputs of variants for a set of rows. Mark those that fail as skipped, and return their errors."""
        indices, owners, trials = self._rows[rows], [], []
        for variant in sorted(variants, key=lambda x: -(x.seconds if x.runs else self._files[x.member.name].size)):
            shards = int(variant.seconds * len(indices) / _MIN_SHARD_SECONDS) if variant.runs else 1
            for part in np.array_split(indices, max(1, min(shards, len(self._config.devices), len(indices)))):
                owners.append(variant)
                trials.append(self._make_trial(variant, part))
        results = self._run(activity, trials, [variant.seconds if variant.runs else 1.0 for variant in owners])
        errors = {owner: x for owner, x in zip(owners, results, strict=True) if isinstance(x, EnsembleError)}
        for variant in variants:
            if variant in errors:
                variant.skipped = str(errors[variant]).removeprefix(f"member '{variant.member.name}': ")
                continue
            own = [
                x for owner, x in zip(owners, results, strict=True) if owner is variant and isinstance(x, TrialResult)
            ]
            variant.outputs[rows] = [join_rows(parts) for parts in zip(*(x.outputs for x in own), strict=True)]
            variant.runs += [(len(x.outputs[0]), x) for x in own]
        return errors

    def _run(
        self, activity: str, trials: Sequence[Trial], costs: Sequence[float] = ()
    ) -> list[TrialResult | EnsembleError]:
        """Run trials, and emit the finished share of their work. `costs` are their relative times per row."""
        weights, done = costs or [1.0] * len(trials), 0.0
        total = sum(weight * len(trial.rows) for weight, trial in zip(weights, trials, strict=True))

        def report(index: int, rows: int) -> None:
            nonlocal done
            done += weights[index] * rows
            self._emit({"activity": activity, "done": done / total})

        if trials:
            report(0, 0)
        return run_trials(self._config, self._request.folder, trials, report)


def _with_precision(member: Member, precision: Precision, calibration: str | None = None, name: str = "") -> _Variant:
    return _Variant(
        member.model_copy(update={"precision": precision, "calibration": calibration}), name or precision.value
    )


def _make_int8_variants(variant: _Variant, result: TrialResult | EnsembleError) -> list[_Variant]:
    """Return a variant with all layers in INT8, and perhaps one without the most sensitive layers."""
    if isinstance(result, EnsembleError) or not result.ranges:
        variant.skipped = str(result) if isinstance(result, EnsembleError) else "no layer can be quantized"
        return [variant]
    errors = {name: error for name, (_, error) in result.ranges.items()}
    sensitive = sorted(errors, key=errors.__getitem__, reverse=True)[: round(_SENSITIVE_SHARE * len(errors))]
    is_concentrated = 2 * sum(errors[name] for name in sensitive) >= sum(errors.values()) > 0
    variants = []
    for name, omitted in [("INT8", []), *([("INT8 partly", sensitive)] if is_concentrated else [])]:
        tensors = {tensor: found for tensor, (found, _) in result.ranges.items() if tensor not in omitted}
        text = Calibration(model=str(variant.member.model.sha256), tensors=tensors).encode()
        variants.append(_with_precision(variant.member, Precision.INT8, text, name))
        variants[-1].skipped = "too many layers for a manifest" if len(text) > MAX_CALIBRATION_LENGTH else None
    return variants


def _measure_own_error(reference: _Variant, variant: _Variant) -> float | None:
    """Return the error of a member's floating-point outputs on the search rows, or None if it has none."""
    pairs = zip(reference.outputs["search"], variant.outputs["search"], strict=True)
    return max((relative_error(*pair) for pair in pairs if pair[0].dtype.kind == "f"), default=None)


def _describe_variant(variant: _Variant) -> dict[str, Any]:
    measured = {"secondsPerRow": variant.seconds, "memoryBytes": variant.memory_bytes} if variant.runs else {}
    return {"name": variant.name, **measured, **({"skipped": variant.skipped} if variant.skipped else {})}
