"""The released Python interface still holds: nothing is gone, and accepted arguments have only widened."""

import json
from pathlib import Path
from typing import Any

import pytest

from support.surface import surface

RELEASED = Path(__file__).parent / "released.tsv"
LOWER, UPPER = ("minimum", "exclusiveMinimum", "minItems"), ("maximum", "exclusiveMaximum", "maxLength", "maxItems")


def broken(old: dict[str, Any], new: dict[str, Any]) -> str | None:
    """What a program or document that kept to the old promise would trip over."""
    if new.get("required") and not old.get("required"):
        return "is required now"
    if "default" in old and new.get("default") != old["default"]:
        return f"had the default {old['default']!r}, now {new.get('default')!r}"
    for several in ("type", "enum", "subresources", "names", "labels"):
        if several in new and (gone := set(map(str, old.get(several, ()))) - set(map(str, new[several]))):
            return f"no longer takes {sorted(gone)}"
        if several in new and several not in old:
            return f"takes only {new[several]}"
    for bound, sign in [(bound, 1) for bound in LOWER] + [(bound, -1) for bound in UPPER]:
        if bound in new and (bound not in old or sign * new[bound] > sign * old[bound]):
            return f"has a narrower {bound}: {new[bound]}"
    return _narrowed(old.get("parameters", []), new.get("parameters", []))


def _narrowed(old: list[list[Any]], new: list[list[Any]]) -> str | None:
    by_place = [name for name, kind, _ in old if kind.startswith("POSITIONAL")]
    if by_place != [name for name, kind, _ in new if kind.startswith("POSITIONAL")][: len(by_place)]:
        return f"took {by_place} by position"
    now = {name: optional for name, _, optional in new}
    before = {name: optional for name, _, optional in old}
    if gone := [name for name in before if name not in now]:
        return f"no longer has {gone}"
    asked = [name for name, optional in now.items() if not optional and before.get(name, True)]
    return f"asks for {asked}" if asked else None


def test_nothing_that_was_released_is_gone_or_narrower() -> None:
    now = {
        ("name" if kind == "import" else kind, name): json.loads(json.dumps(promise, default=str))
        for kind, name, promise in surface()
    }
    faults = []
    for line in RELEASED.read_text().splitlines():
        kind, name, promise = line.split("\t")
        if (kind, name) not in now:
            faults.append(f"{kind} {name} is gone")
        elif why := broken(json.loads(promise), now[kind, name]):
            faults.append(f"{kind} {name} {why}")
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize(
    ("old", "new", "breaks"),
    [
        ({"type": ["integer"]}, {"type": ["integer", "string"]}, False),
        ({"type": ["integer", "string"]}, {"type": ["integer"]}, True),
        ({"enum": ["a"]}, {"enum": ["a", "b"]}, False),
        ({"enum": ["a", "b"]}, {"enum": ["a"]}, True),
        ({}, {"enum": ["a"]}, True),
        ({"required": True}, {"required": False}, False),
        ({"required": False}, {"required": True}, True),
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
def test_what_breaks_and_what_does_not(old: dict[str, Any], new: dict[str, Any], breaks: bool) -> None:
    assert bool(broken(old, new)) is breaks
