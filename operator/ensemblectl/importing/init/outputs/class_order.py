"""Decides which output the members' `classes` belong to."""

from __future__ import annotations

from collections.abc import Sequence

from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Evidence, Names, require_equal
from ensemblectl.importing.init.outputs.built_outputs import BuiltOutput
from ensemblectl.importing.init.outputs.classes import NO_CLASSES, AlignedClasses, align_classes
from ensemblectl.util.messages import format_names


def find_member_classes(outputs: Sequence[BuiltOutput]) -> Sequence[Names]:
    """Return each member's `classes`; empty if none of the outputs has classes."""
    return next((output.member_classes for output in outputs if output.member_classes), ())


def align_output_classes(
    name: str,
    declared: Sequence[Names],
    counts: Sequence[int],
    earlier: Sequence[BuiltOutput],
    evidence: Evidence,
    decisions: Decisions,
) -> AlignedClasses:
    """Align the classes of the first output that has any, as `align_classes` does.

    A member has only one list of `classes`, so the classes of a later output cannot be reordered.

    Raises:
        EnsembleError: The classes cannot be aligned, or those of a later output differ.
    """
    if not find_member_classes(earlier):
        return align_classes(evidence.models, declared, counts, evidence.hints, decisions)
    if any(declared):
        models_with_classes = [model for model, classes in zip(evidence.models, declared, strict=True) if classes]
        require_equal(
            models_with_classes,
            [classes for classes in declared if classes],
            lambda classes: f"has the classes {format_names(classes)} in '{name}'",
            f"; export them in one order, or pass --task {name}=skip",
        )
    return NO_CLASSES
