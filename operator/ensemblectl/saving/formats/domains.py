"""Adds to a member's layout what a server needs to know about its domain; see `functions.tensors.domains`."""

from __future__ import annotations

from typing import Any

from ensemble_runtime.config import ModelFormat
from ensemble_runtime.config.model_description import FeatureUse
from ensemble_runtime.programs.functions.layout import Form, MemberLayout
from ensemblectl.saving.formats.stored import StoredMember


def add_domain(member: MemberLayout, stored: StoredMember) -> MemberLayout:
    """Return the layout with the ranges of its indices, and with the categories beyond which its library differs."""
    changes = {"index_ranges": stored.index_ranges, "known_categories": _list_xgboost_categories(member, stored)}
    return member.model_copy(update=changes)


def needs_original(member: MemberLayout, stored: StoredMember) -> bool:
    """Return whether the file differs from its model beyond its domain. Any other runs in the model's own library."""
    has_sparse_rows = any(leaf.form is Form.SPARSE for leaf in member.arguments.leaves)
    is_export = stored.source["format"] == ModelFormat.ONNX
    return is_export or has_sparse_rows or bool(_list_xgboost_categories(member, stored))


def _list_xgboost_categories(member: MemberLayout, stored: StoredMember) -> dict[int, tuple[Any, ...]]:
    """A member takes an unknown category for a missing value, as LightGBM does. XGBoost does not."""
    has_xgboost = stored.source["format"] == ModelFormat.XGBOOST or "xgboost" in str(stored.source.get("trained_with"))
    if not has_xgboost or not stored.features:
        return {}
    features = {feature.name: feature for feature in stored.features}
    categories = {}
    for position, column in enumerate(member.arguments.leaves[0].columns):
        feature = features.get(str(column.name))
        if column.dtype == "category" and feature is not None and feature.use is FeatureUse.CODE:
            known = feature.categories or column.categories or ()
            categories[position] = tuple(known)
    return categories
