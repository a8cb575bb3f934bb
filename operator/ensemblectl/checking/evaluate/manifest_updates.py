"""Writes fitted weights and tuned cascades into a manifest."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

from ensemble_runtime.config import Cascade, Certainty
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.errors import DataError
from ensemblectl.checking.evaluate.rendering import (
    has_better_weights,
)
from ensemblectl.checking.evaluate.report import EvaluationReport, TunedCascade
from ensemblectl.util.manifests.editor import set_cascade, set_weights, to_flow_yaml
from ensemblectl.util.manifests.files import edit_manifest, read_manifest
from ensemblectl.util.messages import note


def write_weights(file: Path, report: EvaluationReport) -> bool:
    """Write the fitted weights into the manifest if they are significantly better, and return whether they are.

    Raises:
        DataError: The manifest cannot be edited or written; it is unchanged.
    """
    if not has_better_weights(report):
        reason = report.get("subsetsSkipped") or report.get("weightsSkipped") or "no weights are significantly better"
        note(f"the weights in {file} are unchanged: {reason}")
        return False
    fitted = report["weights"]
    divisor = math.gcd(*fitted["members"].values())
    weights = {name: count // divisor for name, count in fitted["members"].items()}
    listed = ", ".join(f"{name} {weight}" for name, weight in weights.items())
    before = read_manifest(file, to_evaluate=True).ensemble.spec
    # A result of `postprocess` need not be named like an output of the rule.
    output = next((output for output in before.outputs if output.name == report["output"]), before.outputs[0])
    is_weighted = rule_traits(before.combination.of(output, before.outputs).rule).weighted
    if output.rule is not None and not is_weighted:
        raise DataError(f"{file}: set `rule: {fitted['rule']}` on output '{output.name}', and the weights {listed}")
    edit_manifest(
        file,
        lambda text: set_weights(text, weights, None if is_weighted else fitted["rule"], report["rows"]),
        lambda spec: all(m.weight == weights.get(m.name, m.weight) for m in spec.members),
        f"set the weights by hand: {listed}",
    )
    note(f"wrote the weights to {file}")
    return True


def write_cascade(file: Path, report: EvaluationReport, requested: Cascade) -> None:
    """Write the requested cascade into the manifest, with the stages and thresholds from the evaluation report.

    Raises:
        DataError: No cascade could be tuned, or the manifest cannot be edited or written; it is unchanged.
    """
    tuned = report.get("wanted")
    if tuned is None:
        reason = report.get("cascadeSkipped") or report.get("subsetsSkipped") or "it needs two or more members"
        raise DataError(f"cannot fit a cascade: {reason}")
    if "rowsNeeded" in tuned:
        raise DataError(
            f"{report['rows']:,} rows are too few to establish an agreement of {tuned['agreement']:g}; "
            f"use at least {tuned['rowsNeeded']:,}, or lower the agreement"
        )
    cascade = _with_tuned_fields(requested, tuned)
    fields = cascade.model_dump(mode="json", by_alias=True, exclude_defaults=True)
    edit_manifest(
        file,
        lambda text: set_cascade(text, cascade, report["rows"]),
        lambda spec: (written := spec.combination.cascade) is not None and written.model_dump() == cascade.model_dump(),
        f"set the cascade by hand: {to_flow_yaml(fields)}",
    )
    note(f"wrote the cascade to {file}")


def _with_tuned_fields(requested: Cascade, tuned: TunedCascade) -> Cascade:
    changes: dict[str, Any] = {
        "stages": tuple(map(tuple, tuned["stages"])),
        "thresholds_of": Certainty(tuned["thresholdsOf"]),
    }
    if requested.agreement is not None:
        changes |= {"same_answer": None, "thresholds": tuple(tuned["thresholds"])}
        changes["reached"] = tuple(round(ratio, 4) for ratio in tuned["reached"])
    if requested.under_load is not None:
        assert tuned["underLoad"] is not None
        changes["under_load"] = requested.under_load.model_copy(update={"thresholds": tuple(tuned["underLoad"])})
    return requested.model_copy(update=changes)
