"""Cross-field validation errors, reported through pydantic with the path of each field."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from pydantic import AfterValidator
from pydantic.alias_generators import to_camel
from pydantic_core import PydanticCustomError

KIND = "contradiction"

Path = tuple[str | int, ...]


def refuse(faults: Iterable[tuple[Path, str]]) -> None:
    """Raise one error that carries all faults, or do nothing if there are none.

    Args:
        faults: The path, relative to the validated value, and the message of each fault.

    Raises:
        PydanticCustomError: Its type is `KIND`, and its context holds the faults.
    """
    found = [(tuple(path), message) for path, message in faults]
    if found:
        text = "; ".join(message for _, message in found)
        raise PydanticCustomError(KIND, "{text}", {"text": text, "faults": found})


def distinct(attribute: str | None = None) -> AfterValidator:
    """Return a validator that rejects duplicate list items, or items that share the value of `attribute`."""

    def check(items: tuple[Any, ...]) -> tuple[Any, ...]:
        first: dict[object, int] = {}
        faults: list[tuple[Path, str]] = []
        for i, item in enumerate(items):
            value, path = (item, (i,)) if attribute is None else (getattr(item, attribute), (i, to_camel(attribute)))
            if first.setdefault(value, i) != i:
                faults.append((path, f"got '{value}', which entry {first[value]} has too; expected distinct ones"))
        refuse(faults)
        return items

    return AfterValidator(check)
