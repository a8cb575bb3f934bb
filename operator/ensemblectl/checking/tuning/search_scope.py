"""Decides which of the parts that `optimize --search` names can be searched for an ensemble. Pure."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.config import Cascade, RuntimeConfig, SameAnswer
from ensemble_runtime.config.combining.combination import check_cascade
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.features import CASCADE, explain_exclusion
from ensemblectl.util.choices import SearchPart


@dataclass(frozen=True)
class SearchedParts:
    """The parts of a manifest that a joint search changes."""

    searched: tuple[SearchPart, ...]
    skipped: dict[str, str]
    """The reason for each requested part that is not searched."""
    min_members: int

    def to_request(self) -> dict[str, Any]:
        """Return the `scope` of the runtime's request."""
        return {
            "precisions": SearchPart.PRECISIONS in self.searched,
            "minMembers": self.min_members,
            "cascade": SearchPart.CASCADE in self.searched,
        }


def find_scope(spec: EnsembleSpec, requested: Collection[SearchPart]) -> SearchedParts:
    """Return the requested parts that apply to the ensemble."""
    count = sum(not member.shadow for member in spec.members)
    min_members = 1 if spec.serving.quorum is None else spec.serving.quorum.min_members
    obstacles = dict.fromkeys(SearchPart, "")
    if count == 1:
        obstacles[SearchPart.MEMBERS] = obstacles[SearchPart.CASCADE] = "there is only one member"
    else:
        obstacles[SearchPart.CASCADE] = _explain_fixed_cascade(spec)
        replaces_cascade = SearchPart.CASCADE in requested and not obstacles[SearchPart.CASCADE]
        obstacles[SearchPart.MEMBERS] = _explain_fixed_members(
            spec, count - min_members, replaces_cascade=replaces_cascade
        )

    searched = tuple(part for part in SearchPart if part in requested and not obstacles[part])
    skipped = {part.value: reason for part, reason in obstacles.items() if part in requested and reason}
    return SearchedParts(searched, skipped, min_members if SearchPart.MEMBERS in searched else count)


def _explain_fixed_cascade(spec: EnsembleSpec) -> str:
    cascade = spec.combination.cascade
    if cascade is not None and cascade.under_load is not None:
        return "the thresholds of `underLoad` belong to the manifest's stages"
    return explain_invalid_cascade(spec, Cascade(same_answer=SameAnswer.ALWAYS)) or ""


def explain_invalid_cascade(spec: EnsembleSpec | RuntimeConfig, cascade: Cascade) -> str | None:
    """Return the first validation error that this cascade would cause in the spec, apart from missing thresholds."""
    if conflict := explain_exclusion(spec, CASCADE):
        return conflict
    combination = spec.combination.model_copy(update={"cascade": cascade})
    faults = check_cascade(combination, spec.outputs, spec.members, evaluated=False)
    return next((message for _, message in faults), None)


def _explain_fixed_members(spec: EnsembleSpec, spare_members: int, *, replaces_cascade: bool) -> str:
    if spare_members < 1:
        return "`serving.quorum` needs them all"
    if spec.combination.cascade is not None and not replaces_cascade:
        return "the manifest's cascade stays, and needs them"
    for output in spec.outputs:
        rule = spec.combination.of(output, spec.outputs).rule
        traits = rule_traits(rule)
        if traits.per_row or traits.needs_all_members or traits.output_shape is not None:
            return f"rule {rule} needs them all"
    return ""
