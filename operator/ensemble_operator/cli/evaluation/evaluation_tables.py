"""An evaluation as tables in a terminal."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.output import format_number, titled_table

if TYPE_CHECKING:
    from rich.console import RenderableType

_TITLES = {
    "accuracy": "Accuracy",
    "agreement": "Agreement with the whole ensemble",
    "rootMeanSquaredError": "Root mean squared error",
    "distance": "Distance to the whole ensemble",
}
_RATIO_MEASURES = ("accuracy", "agreement")
_MAX_SUBSETS = 12


def _measure_title(found: Mapping[str, Any]) -> str:
    """What the scores are."""
    return _TITLES[found["measure"]]


def _format_score(found: Mapping[str, Any], value: float) -> str:
    """A score as people read it."""
    return f"{value:.1%}" if found["measure"] in _RATIO_MEASURES else format_number(value)


def render_evaluation(found: Mapping[str, Any]) -> RenderableType:
    """Members and ensemble, the sets that are worth their cost, weights, and how often members agree."""
    from rich.console import Group

    parts: list[RenderableType] = [_members_table(found)]
    if "frontier" in found:
        parts.append(_frontier_table(found))
    if found.get("cascades"):
        parts.append(_cascades_table(found))
    parts += _conclusions(found)
    return Group(*parts)


def _conclusions(found: Mapping[str, Any]) -> Iterator[str]:
    """What follows from the figures, a sentence each."""
    if "rows" in found["disagreement"]:
        yield f"All members agree on {1 - found['disagreement']['rows']:.1%} of the rows."
    if (cascade := found.get("cascade")) is not None and found["ensemble"]["secondsPerRow"]:
        share = cascade["secondsPerRow"] / found["ensemble"]["secondsPerRow"]
        yield (
            f"In a cascade a row would need {cascade['membersPerRow']:.1f} of {len(found['members'])} members and "
            f"{share:.0%} of the device time, and get the same class (combination.cascade: {{sameAnswer: Always}})."
        )
        if "refused" in cascade:
            yield f"As the manifest is, it can have no cascade: {cascade['refused']}."
    if (wanted := found.get("wanted")) is not None:
        yield _describe_requested_cascade(wanted, found)
    if spare := _cheapest_equivalent_subset(found):
        yield f"{spare[0]}: as right, within chance, and {spare[1]:.0%} cheaper than all members."
    if (weights := found.get("weights")) is not None:
        if has_better_weights(found):
            chosen = ", ".join(f"{name} {count}" for name, count in weights["members"].items())
            yield (
                f"Weights {chosen} with rule {weights['rule']}: {_format_score(found, weights['score'])} on rows that had no "
                "say in them; --write puts them into the manifest."
            )
        else:
            yield "No weights do better than the present ones beyond chance."


def _describe_requested_cascade(wanted: Mapping[str, Any], found: Mapping[str, Any]) -> str:
    """What became of the agreement that was asked for."""
    if "rowsNeeded" in wanted:
        return (
            f"{found['rows']:,} rows are too few to promise an agreement of {wanted['agreement']:g}: "
            f"it takes {wanted['rowsNeeded']:,}."
        )
    stages = ", then ".join(" + ".join(stage) for stage in wanted["stages"])
    accuracy = ", and no more wrong answers than chance explains," if wanted["keepsAccuracy"] else ""
    return (
        f"With an agreement of {wanted['agreement']:g}{accuracy} a row needs {wanted['membersPerRow']:.1f} of "
        f"{len(found['members'])} members: {stages}, by thresholds of the {wanted['thresholdsOf'].lower()}; --write "
        "puts that into the manifest."
    )


def has_better_weights(found: Mapping[str, Any]) -> bool:
    """Whether the weights that were found are better than those of the manifest beyond chance."""
    weights = found.get("weights")
    if weights is None or weights["withinChance"]:
        return False
    gain = weights["score"] - found["ensemble"]["score"]
    return bool(gain > 0 if found["measure"] in _RATIO_MEASURES else gain < 0)


def _cheapest_equivalent_subset(found: Mapping[str, Any]) -> tuple[str, float] | None:
    """The cheapest members that are as right as all of them within chance, and the share of the cost that they save."""
    whole = found["ensemble"]["secondsPerRow"]
    for subset in found.get("frontier", ()) if found["labelled"] and whole else ():
        if subset["withinChance"] and len(subset["members"]) < len(found["members"]):
            return " + ".join(subset["members"]), 1 - subset["secondsPerRow"] / whole
    return None


def _members_table(found: Mapping[str, Any]) -> RenderableType:
    calibrated = "calibrationError" in found["ensemble"]
    columns = ["", found["measure"] if found["measure"] in _RATIO_MEASURES else "error", "without it"]
    columns += (["calibration error"] if calibrated else []) + ["µs a row"]
    rows = []
    for entry in ({"name": "ensemble"} | found["ensemble"], *found["members"]):
        row = [entry["name"], _format_score(found, entry["score"]), _format_leave_one_out(found, entry.get("without"))]
        if calibrated:
            row.append(f"{entry['calibrationError']:.1%}" if "calibrationError" in entry else "")
        rows.append([*row, format_number(entry["secondsPerRow"] * 1e6)])
    return titled_table(f"{_measure_title(found)} on {found['rows']:,} rows", columns, rows)


def _format_leave_one_out(found: Mapping[str, Any], other: Mapping[str, Any] | None) -> str:
    if other is None:
        return ""
    return _format_score(found, other["score"]) + (" (chance)" if other["withinChance"] else "")


def _frontier_table(found: Mapping[str, Any]) -> RenderableType:
    shown: Sequence[Mapping[str, Any]] = found["frontier"][-_MAX_SUBSETS:]
    whole = found["ensemble"]["secondsPerRow"] or 1.0
    rows = [
        [" + ".join(s["members"]), _format_score(found, s["score"]), f"{s['secondsPerRow'] / whole:.0%}"] for s in shown
    ]
    return titled_table(
        "The best for their cost",
        ["members", found["measure"] if found["measure"] in _RATIO_MEASURES else "error", "cost"],
        rows,
    )


def _cascades_table(found: Mapping[str, Any]) -> RenderableType:
    whole = found["ensemble"]["secondsPerRow"] or 1.0
    rows = [
        [
            f"{cascade['agreement']:g}",
            f"{cascade['membersPerRow']:.1f} of {len(found['members'])}",
            f"{cascade['secondsPerRow'] / whole:.0%}",
            _format_score(found, cascade["score"]) + (" (chance)" if cascade["withinChance"] else ""),
            cascade["thresholdsOf"].lower(),
        ]
        for cascade in found["cascades"]
    ]
    heads = ["agreement", "members a row", "cost", found["measure"], "thresholds of"]
    return titled_table("Cascades that keep an agreement with the whole ensemble", heads, rows)
