"""Aligns the class names of the models. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import (
    Hints,
    InspectedModel,
    Names,
    most_common,
    select_by_member,
)
from ensemblectl.util.messages import format_names


@dataclass(frozen=True)
class AlignedClasses:
    """The classes of an output."""

    names: Names
    """The ensemble's class list; empty if the classes have no names."""
    by_member: Sequence[Names]
    """Each member's own list; empty if it equals the ensemble's."""


NO_CLASSES = AlignedClasses((), ())


def align_classes(
    models: Sequence[InspectedModel],
    declared: Sequence[Names],
    counts: Sequence[int],
    hints: Hints,
    decisions: Decisions,
) -> AlignedClasses:
    """Return the ensemble's class list, and each model's own list if it differs.

    Args:
        declared: Each model's class names in output order; empty if the file has none.
        counts: Each model's number of classes; -1 if its output does not show it.
        hints: `--classes`, which names the classes of the ensemble or renames those of one member.

    Raises:
        EnsembleError: The class sets overlap only in part, or `--classes` does not fit a model.
    """
    per_model = _apply_classes_option(models, declared, counts, hints, decisions)
    shared = hints.classes.get("", ())
    if shared:
        return AlignedClasses(shared, [() if names == shared else names for names in per_model])
    classes, by_member = merge_class_orders(_reconcile_names(models, per_model, counts, decisions))
    for model, names in zip(models, by_member, strict=True):
        lacking = [name for name in classes if name not in names]
        if names and lacking:
            decisions.add(
                f"{model.file} lacks the classes {format_names(lacking)}, and gives them probability 0; "
                f"override: --classes {model.name or 'MEMBER'}=A,B,..."
            )
    return AlignedClasses(classes, by_member)


def _apply_classes_option(
    models: Sequence[InspectedModel],
    declared: Sequence[Names],
    counts: Sequence[int],
    hints: Hints,
    decisions: Decisions,
) -> list[Names]:
    """Return each model's class names after `--classes`, with one spelling of each name."""
    shared = hints.classes.get("", ())
    stated = select_by_member("--classes", hints.classes, models)
    chosen = [option or names for option, names in zip(stated, declared, strict=True)]
    spelled = _unify_case([shared, *chosen])[1:]  # the spelling of `--classes` wins
    per_model = []
    for model, names, option, count in zip(models, spelled, stated, counts, strict=True):
        if shared and not option:
            names = _adopt_shared_classes(model, names, shared, decisions)
        if (shared or option) and count not in (-1, len(names)):
            raise ManifestError(f"--classes: got {len(names)} names, expected {count} for {model.file}")
        per_model.append(names)
    return per_model


def _adopt_shared_classes(model: InspectedModel, names: Names, shared: Names, decisions: Decisions) -> Names:
    """Return a model's own names if `--classes` lists them all, or else that list, which then applies by position."""
    if not names:
        return shared
    if set(names) <= set(shared):
        return names
    decisions.add_detail(
        f"{model.file}: classes {format_names(names)} become {format_names(shared)}; evidence: --classes"
    )
    return shared


def _reconcile_names(
    models: Sequence[InspectedModel], per_model: Sequence[Names], counts: Sequence[int], decisions: Decisions
) -> Sequence[Names]:
    """Return the models' class names in one spelling; none at all if they can only be matched by position."""
    if not any(per_model):
        return per_model
    majority = most_common(names for names in per_model if names)
    spelled = [majority if _are_same_classes(names, majority) else names for names in per_model]
    largest = max(spelled, key=len)
    for model, names in zip(models, spelled, strict=True):
        if set(names) <= set(largest):
            continue
        owner = models[spelled.index(largest)].file
        difference = f"{model.file} has the classes {format_names(names)}, but {owner} has {format_names(largest)}"
        if not _can_match_by_position(spelled, largest):
            raise ModelInvalidError(
                f"incompatible models: {difference}; map them with --classes {model.name or 'MEMBER'}=A,B,... in that "
                "model's order, or list all classes of the ensemble with --classes A,B,..."
            )
        decisions.add(
            f"{difference}; classes are matched by position; override: --classes MEMBER=A,B,...", is_guess=True
        )
        return [()] * len(models)
    return _fill_missing_names(models, spelled, counts, majority, decisions)


def _can_match_by_position(per_model: Sequence[Names], largest: Names) -> bool:
    """Return whether the lists have one length, and none overlaps `largest` only in part, as shifted labels do."""
    for names in filter(None, per_model):
        common = set(names) & set(largest)
        overlaps_in_part = bool(common) and common != set(names)
        if len(names) != len(largest) or overlaps_in_part:
            return False
    return True


def _fill_missing_names(
    models: Sequence[InspectedModel],
    per_model: Sequence[Names],
    counts: Sequence[int],
    majority: Names,
    decisions: Decisions,
) -> Sequence[Names]:
    """Give the names of the majority to the models that have none, if all of those have that many classes."""
    unnamed = {model.file: count for model, names, count in zip(models, per_model, counts, strict=True) if not names}
    have_same_count = set(unnamed.values()) <= {-1, len(majority)}
    if not unnamed or not have_same_count:
        return per_model
    if majority != _index_names(len(majority)):
        decisions.add(
            f"{format_names(unnamed)}: no class names, so the order of the others applies: {format_names(majority)}; "
            "override: --classes MEMBER=A,B,...",
            is_guess=True,
        )
    return [names or majority for names in per_model]


def _index_names(count: int) -> Names:
    return tuple(map(str, range(count)))


def merge_class_orders(per_model: Sequence[Names]) -> tuple[Names, list[Names]]:
    """Return the ensemble's class list, and each model's own list if it differs.

    The order is the most common one among the models with the most classes; remaining classes are appended.

    Args:
        per_model: Each model's class names in output order; empty if the file does not declare them.
    """
    empty: list[Names] = [()] * len(per_model)
    if not all(per_model):
        return (), empty
    per_model = _unify_case(per_model)
    most = max(map(len, per_model))
    first = most_common(names for names in per_model if len(names) == most)
    classes = tuple(dict.fromkeys([*first, *(name for names in per_model for name in names)]))
    differing = [names if names != classes else () for names in per_model]
    if not any(differing) and classes == _index_names(len(classes)):
        return (), empty  # names that equal the indices add nothing
    return classes, differing


def _are_same_classes(names: Names, majority: Names) -> bool:
    """Return whether two lists differ only in case or in synonyms after a comma, as in ImageNet labels."""
    first = [[name.partition(",")[0].strip().casefold() for name in each] for each in (names, majority)]
    return first[0] == first[1]


def _unify_case(per_model: Sequence[Names]) -> list[Names]:
    """Use the first spelling of each class name, so that NEGATIVE and negative are the same class."""
    if any(len({name.casefold() for name in names}) < len(names) for names in per_model):
        return list(per_model)  # a model has classes that differ only in case
    spelling: dict[str, str] = {}
    return [tuple(spelling.setdefault(name.casefold(), name) for name in names) for names in per_model]
