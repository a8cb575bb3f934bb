"""Names each model after the variable that holds it, with the keys that lead from there, as in `folds.2`."""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import islice, pairwise
from pathlib import PurePath
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

from ensemblectl.saving.reading.definition import make_unique

_MAX_OBJECTS = 200_000
_MAX_ITEMS = 1024
_MAX_KEY_CHARACTERS = 24
_CACHED_FUNCTION: Any = type(cache(len))
_SCALARS = (bool, bytes, float, int, str, type(None))


@dataclass(frozen=True)
class _ModelPlace:
    value: Any
    parts: tuple[str, ...]
    is_in_tuple: bool = False


def name_models(models: Sequence[tuple[Any, str | None]], modules: Sequence[ModuleType]) -> list[str]:
    """Return a unique name for each model. Each comes with the local variable that has held it, if there was one."""
    places = _find_places({id(model) for model, _ in models}, modules)
    names: list[str] = []
    for model, variable in models:
        place = places.get(id(model))
        parts = (variable or type(model).__name__,) if place is None else place.parts
        # A tuple holds different things, whose positions say less than the variables into which it is unpacked.
        shares_variable = sum(type(other) is type(model) and own == variable for other, own in models) == len(models)
        if place is not None and place.is_in_tuple and variable is not None and not shares_variable:
            parts = (*parts[:-1], variable)
        names.append(make_unique(".".join(filter(None, parts)), names))
    return names


def _find_places(wanted: set[int], modules: Sequence[ModuleType]) -> dict[int, _ModelPlace]:
    """Search breadth first, so that the shortest path wins. A loop's variable comes after the list that it ran over."""
    own_modules = {module.__name__ for module in modules}
    pending = deque(place for module in modules for place in _list_attributes(vars(module)))
    visited: dict[int, Any] = {}
    places: dict[int, _ModelPlace] = {}
    while pending and len(visited) < _MAX_OBJECTS:
        place = pending.popleft()
        key = id(place.value)
        if key in wanted:
            is_leftover = key in places and len(places[key].parts) == 1 and len(place.parts) > 1
            if key not in places or is_leftover:
                places[key] = place
        elif type(place.value) not in _SCALARS and key not in visited:
            visited[key] = place.value
            with suppress(Exception):  # a proxy's own methods may raise anything
                pending += _list_children(place, own_modules)
    return places


def _list_attributes(variables: Any) -> Iterator[_ModelPlace]:
    for name, value in list(variables.items()):
        if not str(name).startswith("__"):
            yield _ModelPlace(value, (str(name).strip("_"),))


def _list_children(place: _ModelPlace, own_modules: set[str]) -> Iterator[_ModelPlace]:
    value = place.value
    kind = type(value)
    if issubclass(kind, dict):
        for key, item in islice(dict.items(value), _MAX_ITEMS):
            yield _ModelPlace(item, (*place.parts, _spell_key(key)))
    elif issubclass(kind, list | tuple):
        for index, item in enumerate(value[:_MAX_ITEMS]):
            yield _ModelPlace(item, (*place.parts, str(index)), is_in_tuple=issubclass(kind, tuple))
    elif kind is _CACHED_FUNCTION:
        yield from _list_cached_results(place)
    elif kind is FunctionType:
        cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        yield from _list_attributes({name: cell.cell_contents for name, cell in cells})
    elif kind.__name__ in ("ModuleList", "ModuleDict"):
        yield _ModelPlace(value._modules, place.parts)
    elif kind is SimpleNamespace or (value if issubclass(kind, type) else kind).__module__ in own_modules:
        yield from _list_attributes({**vars(value), **vars(value).get("_modules", {})})
    elif not issubclass(kind, type | ModuleType):
        yield from _list_wrapped_models(place)


def _list_wrapped_models(place: _ModelPlace) -> Iterator[_ModelPlace]:
    """An object of a library, such as a pipeline, stands for the model within it."""
    attributes = vars(place.value)
    parts = [*attributes.values(), *attributes.get("_modules", {}).values()]
    parts += [step for _, step in attributes.get("steps", ())]
    return (_ModelPlace(part, place.parts) for part in filter(_may_hold_model, parts))


def _may_hold_model(value: Any) -> bool:
    return hasattr(type(value), "forward") or hasattr(type(value), "predict")


def _list_cached_results(place: _ModelPlace) -> Iterator[_ModelPlace]:
    """A cache without a limit holds a dictionary, and any other each key before its result."""
    for key, result in pairwise([None, *gc.get_referents(place.value)]):
        is_result = type(key) in (tuple, str, int)
        yield _ModelPlace(result, (*place.parts, _spell_key(key)) if is_result else place.parts)


def _spell_key(key: Any) -> str:
    if isinstance(key, tuple):
        return ".".join(filter(None, map(_spell_key, key)))
    if isinstance(key, PurePath) or (isinstance(key, str) and "/" in key):
        return PurePath(key).stem[:_MAX_KEY_CHARACTERS]
    return str(key)[:_MAX_KEY_CHARACTERS] if isinstance(key, str | int | float) else ""
