"""The released Python interface still holds: nothing is gone, and accepted arguments have only widened."""

import json
from pathlib import Path
from typing import Any

import pytest

from ensemble_operator import planner
from ensemble_runtime import errors
from support.surface import PLANNER, SNAPSHOTS, import_promise, list_promises, surface

LOWER, UPPER = ("minimum", "exclusiveMinimum", "minItems"), ("maximum", "exclusiveMaximum", "maxLength", "maxItems")
CONDITIONAL_DEFAULTS = {
    f"InferenceEnsemble.spec.rollout.analysis.{field}" for field in ("minAgreement", "minMemberAgreement", "tolerance")
}
"""Since 0.8.0, these defaults apply only beside a limit that the user has set; see `config/test_analysis.py`."""


def describe_break(old: dict[str, Any], new: dict[str, Any]) -> str | None:
    """Describe how the new promise breaks a user of the old one, or return None."""
    if new.get("required") and not old.get("required"):
        return "is required now"
    if "default" in old and new.get("default") != old["default"]:
        return f"had the default {old['default']!r}, now {new.get('default')!r}"
    added_obligations = set(new.get("obligations", ())) - set(old.get("obligations", ()))
    if added_obligations:
        return f"requires {sorted(added_obligations)} now"
    for several in ("type", "enum", "subresources", "names", "labels"):
        if several in new and (gone := set(map(str, old.get(several, ()))) - set(map(str, new[several]))):
            return f"no longer takes {sorted(gone)}"
        if several in new and several not in old:
            return f"takes only {new[several]}"
    if "enum" in old and "enum" not in new:  # a closed list became open, so only its values were promised
        old = old | {"maxLength": max(map(len, old["enum"]))}
    for bound, sign in [(bound, 1) for bound in LOWER] + [(bound, -1) for bound in UPPER]:
        if bound in new and (bound not in old or sign * new[bound] > sign * old[bound]):
            return f"has a narrower {bound}: {new[bound]}"
    return _compare_parameters(old.get("parameters", []), new.get("parameters", []))


def _compare_parameters(old: list[list[Any]], new: list[list[Any]]) -> str | None:
    by_place = [name for name, kind, _ in old if kind.startswith("POSITIONAL")]
    if by_place != [name for name, kind, _ in new if kind.startswith("POSITIONAL")][: len(by_place)]:
        return f"took {by_place} by position"
    now = {name: optional for name, _, optional in new}
    before = {name: optional for name, _, optional in old}
    if gone := [name for name in before if name not in now]:
        return f"no longer has {gone}"
    asked = [name for name, optional in now.items() if not optional and before.get(name, True)]
    return f"asks for {asked}" if asked else None


@pytest.mark.parametrize("snapshot", SNAPSHOTS, ids=lambda path: path.stem)
def test_released_surface_is_not_removed_or_narrowed(snapshot: Path) -> None:
    now = {
        ("name" if kind == "import" else kind, name): json.loads(json.dumps(promise, default=str))
        for kind, name, promise in surface()
    }
    faults = []
    for line in snapshot.read_text().splitlines():
        kind, name, promise = line.split("\t")
        current = import_promise(kind, name) if name.startswith(PLANNER) else now.get((kind, name))
        released = json.loads(promise)
        if name in CONDITIONAL_DEFAULTS:
            released.pop("default", None)
        fault = "is gone" if current is None else describe_break(released, current)
        if fault:
            faults.append(f"{kind} {name} {fault}")
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize(
    ("kind", "name"),
    [("module", "missing"), ("module", "Plan"), ("name", "missing"), ("name", "Plan.missing"), ("name", "solve")],
)
def test_import_by_name_reports_what_is_gone(kind: str, name: str) -> None:
    assert import_promise(kind, f"{PLANNER}.{name}") is None


@pytest.mark.lengthy
def test_new_name_is_public_only_if_it_is_exported(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"HELPER": 1, "EXPORTED": 2, "__all__": ["EXPORTED"]}.items():
        monkeypatch.setattr(errors, name, value, raising=False)

    names = {name.removeprefix("ensemble_runtime.errors.") for _, name, _ in list_promises()}

    assert {"EXPORTED", "EnsembleError", "ensemblectl.Ensemble.predict"} <= names
    assert "HELPER" not in names


def test_only_the_exports_of_the_planner_enter_a_new_snapshot() -> None:
    names = [name.removeprefix(f"{PLANNER}.") for _, name, _ in surface() if name.startswith(f"{PLANNER}.")]
    assert {name.partition(".")[0] for name in names} == set(planner.__all__)


@pytest.mark.parametrize(
    ("old", "new", "breaks"),
    [
        ({"type": ["integer"]}, {"type": ["integer", "string"]}, False),
        ({"type": ["integer", "string"]}, {"type": ["integer"]}, True),
        ({"enum": ["a"]}, {"enum": ["a", "b"]}, False),
        ({"enum": ["a", "b"]}, {"enum": ["a"]}, True),
        ({}, {"enum": ["a"]}, True),
        ({"enum": ["abc"]}, {"maxLength": 3}, False),
        ({"enum": ["abc"]}, {"maxLength": 2}, True),
        ({"required": True}, {"required": False}, False),
        ({"required": False}, {"required": True}, True),
        ({"obligations": ["split(self)"]}, {"obligations": []}, False),
        ({"obligations": ["split(self)"]}, {"obligations": ["split(self, item)"]}, True),
        ({"obligations": []}, {"obligations": ["allowCode"]}, True),
        ({"default": 1}, {"default": 2}, True),
        ({"maximum": 5}, {"maximum": 6}, False),
        ({"maximum": 5}, {"maximum": 4}, True),
        ({"minimum": 5}, {}, False),
        ({}, {"maxLength": 9}, True),
        ({"parameters": [["a", "POSITIONAL_OR_KEYWORD", False]]}, {"parameters": []}, True),
        (
            {"parameters": [["a", "POSITIONAL_OR_KEYWORD", False]]},
            {"parameters": [["a", "POSITIONAL_OR_KEYWORD", False], ["b", "KEYWORD_ONLY", True]]},
            False,
        ),
        (
            {"parameters": [["a", "POSITIONAL_OR_KEYWORD", False]]},
            {"parameters": [["b", "POSITIONAL_OR_KEYWORD", True], ["a", "POSITIONAL_OR_KEYWORD", False]]},
            True,
        ),
        ({"parameters": []}, {"parameters": [["a", "KEYWORD_ONLY", False]]}, True),
    ],
)
def test_only_narrowing_counts_as_a_break(old: dict[str, Any], new: dict[str, Any], breaks: bool) -> None:
    assert bool(describe_break(old, new)) is breaks
