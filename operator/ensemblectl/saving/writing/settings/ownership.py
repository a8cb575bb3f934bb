"""Decides which edits of an earlier manifest apply to new models. A field that no pattern lists is the user's. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any

from ensemble_runtime.config import Precision
from ensemble_runtime.config.transforms.functions import FUNCTIONS_ROLE, PROJECT_ROLE
from ensemble_runtime.migrations.saved_folders import is_old_default
from ensemblectl.saving.writing.folder import BACKGROUND, MEMBERS
from ensemblectl.saving.writing.settings.edits import (
    Edit,
    FieldPath,
    NamedList,
    Tree,
    get_value,
    list_fields,
    list_removals,
)

_TENSORS = ("inputs|outputs.*", "transforms.Functions.options.inputs|outputs.*")


def _in_tensors(fields: str) -> tuple[str, ...]:
    return tuple(f"{tensor}.{fields}" for tensor in _TENSORS)


_ARGUMENTS = ("members.*.weight", "combination.rule|trim")
GENERATED = (
    "members.*.model.uri|format|sha256|className|modules|allowCode|allowPickle",
    "members.*.weight|inputs|outputs|returns|columns|categories|predictions",
    "combination.rule|predictions",
    "verification.uri|sha256",
    "transforms.Functions.allowCode",
    "transforms.Functions.files.*.uri|sha256",
    "transforms.Functions.options.app|batched|predict|sentRecords|varyingResults",
    *_in_tensors("datatype|shape|columns|columnTypes|positions|mediaTypes"),
)
"""These follow from the arguments of `save`, so no setting can change them."""
_FITTED = (
    "combination.cascade|model",
    "members.*.calibration",
    "outputs.*.temperature|offsets|threshold",
)
_LIMITS = (*_in_tensors("maxLength|maxBytes"), "serving.maxBodyMib")
_DESCRIPTIONS = _in_tensors("examples|classes|kind|literalValues|allowInfinity")
_PINS = ("members.*.model.trainedWith.*", "transforms.Functions.files.*.trainedWith.*")
_REQUIRED = ("members|inputs|outputs|transforms|combination|verification", "members.*.model")


class EditVerdict(Enum):
    """The decision on an edit. The value ends the warning."""

    KEEP = "keep"
    IGNORE = "ignore"
    """The earlier `save` has written it."""
    FITTED = "removed from the manifest, because it was fitted to the earlier models; fit it again"
    REPLACED = "the manifest's earlier value is replaced, because it follows from the arguments of `save`"
    OBSOLETE = "removed from the manifest, because the ensemble no longer has what it refers to"
    UNKNOWN = "generated again; if you had edited the earlier value, set it once more, and it will stay"


@dataclass(frozen=True)
class History:
    """Three versions of a manifest."""

    base: Tree | None
    """The output of the earlier `save`, if the folder has it."""
    old: Tree
    new: Tree

    def list_edits(self) -> Iterator[Edit]:
        """Yield what the user has changed. Without `base`, that includes what the earlier `save` wrote differently."""
        base = self.base or self.new
        edits = [*list_fields(self.old, base), *list_removals(self.old, self.base or {})]
        for edit in edits:
            if edit.value not in (get_value(base, edit.path), get_value(self.new, edit.path)):
                yield edit

    def judge(self, edit: Edit) -> tuple[EditVerdict, FieldPath]:
        """Return the verdict, and the field that a warning names."""
        if self._has_lost_its_item(edit):
            return EditVerdict.OBSOLETE, edit.path
        if edit.match(*_PINS):
            return self._judge_pin(edit), edit.path
        if isinstance(get_value(self.old, edit.path[:-1]), NamedList):
            return self._judge_item(edit), edit.path
        if field := edit.match(*_ARGUMENTS):
            return EditVerdict.REPLACED, field
        if field := self._match_generated(edit):
            return EditVerdict.REPLACED if self.base else EditVerdict.IGNORE, field
        if field := self._match_fitted(edit):
            return EditVerdict.KEEP if self._is_still_fitted(field) else EditVerdict.FITTED, field
        if field := edit.match(*_DESCRIPTIONS):
            return self._judge_description(field), field
        if edit.match(*_LIMITS):
            return self._judge_limit(edit), edit.path
        return EditVerdict.IGNORE if self._is_old_default(edit) else EditVerdict.KEEP, edit.path

    def list_fitted_removals(self, edit: Edit) -> list[Edit]:
        """Return the removals within an output that the user has added, such as that of a label's threshold."""
        if not isinstance(edit.value, dict) or edit.match("outputs.*") != edit.path:
            return []
        if self._is_still_fitted(edit.path):
            return []
        removals = [Edit((*edit.path, key), None) for key in edit.value]
        return [removal for removal in removals if removal.match(*_FITTED)]

    def _has_lost_its_item(self, edit: Edit) -> bool:
        for length in range(1, len(edit.path)):
            item = edit.path[:length]
            if isinstance(get_value(self.old, item[:-1]), NamedList) and get_value(self.new, item) is None:
                return True
        return False

    def _judge_pin(self, edit: Edit) -> EditVerdict:
        is_installed_version = edit.value is not None and get_value(self.new, edit.path) is not None
        if is_installed_version:
            return EditVerdict.REPLACED if self.base else EditVerdict.IGNORE
        return EditVerdict.KEEP if self.base else EditVerdict.UNKNOWN

    def _judge_item(self, edit: Edit) -> EditVerdict:
        if get_value(self.new, edit.path) is not None:
            return EditVerdict.REPLACED
        if is_addition(edit):
            return EditVerdict.KEEP
        is_old_tensor = self.base is None and edit.match(*_TENSORS)
        return EditVerdict.IGNORE if is_old_tensor else EditVerdict.OBSOLETE

    def _match_generated(self, edit: Edit) -> FieldPath:
        if is_required_removal(edit):
            return edit.path
        background = get_value(self.old, ("spec", "explanation", "background", "uri"))
        owns_background = "explanation" in self.new["spec"] or background == f"file://./{BACKGROUND}"
        return edit.match(*GENERATED, "explanation") if owns_background else edit.match(*GENERATED)

    def _match_fitted(self, edit: Edit) -> FieldPath:
        needs_calibration = edit.match("members.*.precision") and str(edit.value).upper() == Precision.INT8
        return edit.path if needs_calibration else edit.match(*_FITTED)

    def _is_still_fitted(self, field: FieldPath) -> bool:
        """Return whether nothing has changed that a value was fitted to."""
        paths: list[FieldPath] = []
        for role in (FUNCTIONS_ROLE, PROJECT_ROLE):
            paths.append(("spec", "transforms", "Functions", "files", role, "sha256"))
        if field[1] == "members":
            paths.append((*field[:3], "model", "sha256"))
        else:
            paths.append(("spec", "combination", "rule"))
            for name in {*self.old["spec"].get("members", ()), *self.new["spec"]["members"]}:
                paths += [("spec", "members", name, "model", "sha256"), ("spec", "members", name, "weight")]
        return all(get_value(self.old, path) == get_value(self.new, path) for path in paths)

    def _judge_description(self, field: FieldPath) -> EditVerdict:
        if self.base is None:
            return EditVerdict.IGNORE if field[-1] == "examples" else EditVerdict.UNKNOWN
        paths = [(*field[:-1], key) for key in ("datatype", "shape", "columns", "classes")]
        is_same_tensor = all(get_value(self.base, path) == get_value(self.new, path) for path in paths)
        return EditVerdict.KEEP if is_same_tensor else EditVerdict.OBSOLETE

    def _judge_limit(self, edit: Edit) -> EditVerdict:
        generated = get_value(self.new, edit.path)
        if self.base is not None or (generated is None and edit.match("serving")):
            return EditVerdict.KEEP
        is_raised = generated is not None and isinstance(edit.value, int) and edit.value > generated
        return EditVerdict.KEEP if is_raised else EditVerdict.UNKNOWN

    def _is_old_default(self, edit: Edit) -> bool:
        if self.base is not None:
            return False
        model_format = get_value(self.old, (*edit.path[:3], "model", "format"))
        return is_old_default(edit.path[-1], edit.value, model_format)


def is_required_removal(edit: Edit) -> bool:
    """Return whether an edit removes a whole part of what `save` generates."""
    return edit.value is None and any(edit.match(pattern) == edit.path for pattern in _REQUIRED)


def is_addition(edit: Edit) -> bool:
    """Return whether a new item leaves the saved steps as they are: a shadow, a derived output or another transform."""
    item: Any = edit.value
    if edit.match("members.*") == edit.path:
        is_replaced_file = str(get_value(item, ("model", "uri"))).startswith(f"file://./{MEMBERS}/")
        return bool(item.get("shadow")) and not is_replaced_file
    if edit.match("outputs.*") == edit.path:
        return "of" in item
    return edit.match("transforms.*") == edit.path and edit.path[-1] != "Functions"
