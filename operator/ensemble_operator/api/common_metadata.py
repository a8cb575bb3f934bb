"""The labels, annotations and pod settings that an ensemble or the installation gives to all of its objects."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal, Self

from pydantic import Field, ValidationError, model_validator

from ensemble_operator.api.placement import (
    MAX_LABELS,
    MAX_TOLERATIONS,
    AnnotationValue,
    LabelKey,
    LabelValue,
    Placement,
    Toleration,
    check_reserved_keys,
)
from ensemble_runtime.config import ObjectName, Schema


class CommonMetadata(Schema):
    """Labels and annotations of several objects."""

    labels: dict[LabelKey, LabelValue] | None = Field(None, max_length=MAX_LABELS, description="Additional labels.")
    annotations: dict[LabelKey, AnnotationValue] | None = Field(
        None, max_length=MAX_LABELS, description="Additional annotations."
    )

    @model_validator(mode="after")
    def _check_reserved_keys(self) -> Self:
        check_reserved_keys(self.labels or {}, self.annotations or {})
        return self

    def add_to(self, metadata: Mapping[str, Any]) -> dict[str, Any]:
        """Return the metadata of an object with these labels and annotations. Its own take precedence."""
        merged = dict(metadata)
        for field, common in (("labels", self.labels), ("annotations", self.annotations)):
            if common:
                merged[field] = common | metadata.get(field, {})
        return merged


def parse_valid_metadata(stated: Mapping[str, Mapping[str, str]]) -> CommonMetadata:
    """Parse `spec.commonMetadata` without its invalid entries, with which no lost pod could be replaced."""
    valid: dict[str, dict[str, str]] = {"labels": {}, "annotations": {}}
    for field, entries in valid.items():
        for key, value in stated.get(field, {}).items():
            with suppress(ValidationError):
                CommonMetadata.model_validate({field: {key: value}})
                entries[key] = value
    return CommonMetadata.model_construct(labels=valid["labels"], annotations=valid["annotations"])


class EnsembleDefaults(CommonMetadata):
    """The chart's defaults for all ensembles. They enter no hash, so changing them restarts no pod."""

    tolerations: tuple[Toleration, ...] = Field((), max_length=MAX_TOLERATIONS)
    runtime_class_name: ObjectName | Literal[""] = ""
    gpu_runtime_class_name: ObjectName | Literal[""] = ""
    """It takes precedence in pods with GPUs. Nodes without GPUs usually lack its handler."""

    def with_metadata(self, own: CommonMetadata | None) -> Self:
        """Return the defaults for one ensemble, whose `commonMetadata` takes precedence."""
        if own is None:
            return self
        return self.model_copy(update=self.add_to(own.add_to({})))

    def apply(self, placement: Placement, *, has_gpus: bool = False) -> Placement:
        """Return a placement with these tolerations besides its own, and with a RuntimeClass unless it has one."""
        gpu_class = self.gpu_runtime_class_name if has_gpus else ""
        added = tuple(toleration for toleration in self.tolerations if toleration not in placement.tolerations)
        update = {
            "tolerations": placement.tolerations + added,
            "runtime_class_name": placement.runtime_class_name or gpu_class or self.runtime_class_name or None,
        }
        return placement.model_copy(update=update)
