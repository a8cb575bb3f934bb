"""What the user docs of the latest release show still holds: nothing is gone, and accepted values have only widened."""

import json
from typing import Any

import pytest

from support.surface import SNAPSHOT, is_documented, surface

LOWER, UPPER = ("minimum", "exclusiveMinimum", "minItems"), ("maximum", "exclusiveMaximum", "maxLength", "maxItems")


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
        old = old | {"maxLength": max(len(str(value)) for value in old["enum"])}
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


def test_released_surface_is_not_removed_or_narrowed() -> None:
    now = {(kind, name): json.loads(json.dumps(promise, default=str)) for kind, name, promise in surface()}
    faults = []
    for line in SNAPSHOT.read_text().splitlines():
        kind, name, promise = line.split("\t")
        current = now.get((kind, name))
        fault = "is gone" if current is None else describe_break(json.loads(promise), current)
        if fault:
            faults.append(f"{kind} {name} {fault}")
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize(
    ("kind", "name", "expected"),
    [
        ("option", "ensemble-runtime serve --updates", True),
        ("option", "ensemble-runtime serve --update", False),
        ("option", "ensemble-runtime serve <config>", True),
        ("command", "ensemble-runtime fetch", False),
        ("config", "RuntimeConfig.cells[].batchSize", True),
        ("config", "RuntimeConfig.cells[].batch", False),
        ("label", "ensembles.dev/fetch", False),
    ],
)
def test_only_names_that_the_docs_show_are_promised(kind: str, name: str, expected: bool) -> None:
    text = "Run `ensemble-runtime serve --updates FILE` to fetch models with another `batchSize`."
    assert is_documented(kind, name, text) is expected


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
