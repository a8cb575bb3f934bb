"""One order for the classes of models that saw them in several. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

ClassNames = tuple[str, ...]


def merge_class_orders(theirs: Sequence[ClassNames]) -> tuple[ClassNames, list[ClassNames]]:
    """The classes of an ensemble, and of each model its own where these are others, or in another order.

    The order is that of most models among those with the most classes; what only others have comes behind.

    Args:
        theirs: Of each model, in its order; nothing where its file does not tell.
    """
    nothing: list[ClassNames] = [()] * len(theirs)
    if not all(theirs):
        return (), nothing
    theirs = _unify_case(theirs)
    most = max(map(len, theirs))
    first = Counter(names for names in theirs if len(names) == most).most_common(1)[0][0]
    classes = tuple(dict.fromkeys([*first, *(name for names in theirs for name in names)]))
    own = [names if names != classes else () for names in theirs]
    if not any(own) and classes == tuple(map(str, range(len(classes)))):
        return (), nothing  # numbers that count the places say nothing new
    return classes, own


def reconcile_class_names(theirs: Sequence[ClassNames], columns: Sequence[int]) -> tuple[Sequence[ClassNames], str]:
    """The classes of models in one spelling, and what was assumed for it.

    One that tells none, though it has as many, is taken to have them in the order of most. Where two have the same
    number of classes and none in common, these are the same under other names, or no ensemble: then places count alone.

    Args:
        theirs: Of each model, in its order; nothing where neither its file nor its publisher tells.
        columns: How many scores each puts out.
    """
    theirs = _unify_case(theirs)
    told = [names for names in theirs if names]
    if not told:
        return theirs, ""
    usual = Counter(told).most_common(1)[0][0]
    spelled = [usual if _are_same_classes(names, usual) else names for names in theirs]
    if any(len(names) == len(usual) and not {*names} & {*usual} for names in spelled):
        return [()] * len(theirs), "files differ in what they call the classes; taken as they stand"
    if all(names or count == len(usual) for names, count in zip(spelled, columns, strict=True)) and not all(spelled):
        return [names or usual for names in spelled], "not all files tell their classes; taken to have this order"
    return spelled, ""


def _are_same_classes(names: ClassNames, usual: ClassNames) -> bool:
    """Whether they differ only in synonyms behind a comma, as names of ImageNet's classes do."""
    first = [[name.partition(",")[0].strip().casefold() for name in each] for each in (names, usual)]
    return first[0] == first[1]


def _unify_case(theirs: Sequence[ClassNames]) -> Sequence[ClassNames]:
    """The names as the first model spells them that has them: NEGATIVE and negative are one class."""
    if any(len({name.casefold() for name in names}) < len(names) for names in theirs):
        return theirs  # for one of them, case tells classes apart
    spelling: dict[str, str] = {}
    return [tuple(spelling.setdefault(name.casefold(), name) for name in names) for names in theirs]
