"""Aligns the class names of the models. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_operator.cli.init.decisions import Decisions
from ensemble_operator.cli.init.evidence import (
    Hints,
    InspectedModel,
    Names,
    most_common,
    select_by_member,
)
from ensemble_operator.cli.output import format_names
from ensemble_runtime.errors import ManifestError, ModelInvalidError


def align_classes(
    models: Sequence[InspectedModel],
    declared: Sequence[Names],
    counts: Sequence[int],
    hints: Hints,
    decisions: Decisions,
) -> tuple[Names, list[Names]]:
    """Return the ensemble's class list, and each model's own list if it differs.

    Args:
        declared: Each model's class names in output order; empty if the file has none.
        counts: Each model's number of classes; -1 if its output does not show it.
        hints: `--classes`, which names the classes of the ensemble or renames those of one member.

    Raises:
        EnsembleError: The class sets overlap only in part, or `--classes` does not fit a model.
    """
    given, shared = select_by_member("--classes", hints.classes, models), hints.classes.get("", ())
    per_model = _unify_case([shared, *(own or names for own, names in zip(given, declared, strict=True))])[1:]
    for i, (model, count) in enumerate(zip(models, counts, strict=True)):
        if shared and not given[i] and not (per_model[i] and set(per_model[i]) <= set(shared)):
            if per_model[i]:
                decisions.add(
                    f"{model.file}: classes {format_names(per_model[i])} become {format_names(shared)}; evidence: "
                    "--classes"
                )
            per_model[i] = shared
        if (shared or given[i]) and count not in (-1, len(per_model[i])):
            raise ManifestError(f"--classes: got {len(per_model[i])} names, expected {count} for {model.file}")
    if shared:
        return shared, [() if names == shared else names for names in per_model]
    classes, own = merge_class_orders(_reconcile_names(models, per_model, counts, decisions))
    for model, names in zip(models, own, strict=True):
        if lacking := [name for name in classes if names and name not in names]:
            decisions.add(
                f"{model.file} lacks the classes {format_names(lacking)}, and gives them probability 0; "
                f"override: --classes {model.name or 'MEMBER'}=A,B,..."
            )
    return classes, own


def _reconcile_names(
    models: Sequence[InspectedModel], per_model: Sequence[Names], counts: Sequence[int], decisions: Decisions
) -> Sequence[Names]:
    """Return the models' class names in one spelling, filling in those of models that have none."""
    if not any(per_model):
        return per_model
    majority = most_common(names for names in per_model if names)
    spelled = [majority if _are_same_classes(names, majority) else names for names in per_model]
    largest = max(spelled, key=len)
    owner = models[spelled.index(largest)].file
    for model, names in zip(models, spelled, strict=True):
        if set(names) <= set(largest):
            continue
        difference = f"{model.file} has the classes {format_names(names)}, but {owner} has {format_names(largest)}"
        if any(len(x) != len(largest) or set() < set(x) & set(largest) < set(x) for x in spelled if x):
            raise ModelInvalidError(
                f"incompatible models: {difference}; map them with --classes {model.name or 'MEMBER'}=A,B,... in that "
                "model's order, or list all classes of the ensemble with --classes A,B,..."
            )
        decisions.add(
            f"{difference}; classes are matched by position; override: --classes MEMBER=A,B,...", is_guess=True
        )
        return [()] * len(models)
    unnamed = {model.file: count for model, names, count in zip(models, spelled, counts, strict=True) if not names}
    if unnamed and set(unnamed.values()) <= {-1, len(majority)}:
        if majority != _index_names(len(majority)):
            decisions.add(
                f"{format_names(unnamed)}: no class names, so the order of the others applies: "
                f"{format_names(majority)}; "
                "override: --classes MEMBER=A,B,...",
                is_guess=True,
            )
        return [names or majority for names in spelled]
    return spelled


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
