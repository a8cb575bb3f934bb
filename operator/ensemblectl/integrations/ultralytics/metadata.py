"""Reads what an Ultralytics export records about its input and its head."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from pydantic import ValidationError

from ensemble_runtime.config.model_description import ImagePreprocessing, Signature, UltralyticsExport
from ensemble_runtime.config.pins import parse_release
from ensemblectl.importing.describe.metadata import MetadataSources, ModelMetadata

_QUERY_HEAD = re.compile(r"rt-?detr", re.IGNORECASE)


def read_metadata(sources: MetadataSources, metadata: ModelMetadata) -> ModelMetadata:
    """Add the image size, the kind of head, and a classifier's preprocessing."""
    export = parse_export(sources.embedded)
    if export is None:
        return metadata
    images = describe_preprocessing(export)
    return replace(metadata, images=images, ultralytics=export, fit_signature=partial(_fix_image_size, export))


def parse_export(metadata: Mapping[str, Any]) -> UltralyticsExport | None:
    """Parse the entries in a model file; None unless Ultralytics wrote them for a detector or a classifier."""
    if metadata.get("author") != "Ultralytics":
        return None
    arguments = metadata.get("args")
    if not isinstance(arguments, dict):  # older versions do not record them
        arguments = {}
    is_end_to_end = str(metadata.get("end2end")).lower() == "true"
    head = metadata.get("head") or metadata.get("description")
    try:
        return UltralyticsExport(
            task=metadata["task"],
            size=tuple(metadata["imgsz"]),
            stride=int(metadata.get("stride", 32)),
            is_dynamic=arguments.get("dynamic") is True,
            selects_boxes=is_end_to_end or arguments.get("nms") is True,
            is_transformer=_QUERY_HEAD.search(str(head)) is not None,
            release=parse_release(str(metadata.get("version", ""))),
        )
    except (KeyError, TypeError, ValueError, ValidationError):
        return None


def describe_preprocessing(export: UltralyticsExport) -> ImagePreprocessing | None:
    """Return the preprocessing of a classifier, which is cropped if it is square, and stretched otherwise."""
    if export.task != "classify":
        return None
    height, width = export.size
    return ImagePreprocessing(
        height=height,
        width=width,
        shortest=height if height == width else None,
        halves_to_even=True,
        mean=(0, 0, 0),
        deviation=(1, 1, 1),
    )


def _fix_image_size(export: UltralyticsExport, signature: Signature) -> Signature:
    """Give a variable image the size of the export. A detector rejects the sizes that its stride does not divide."""
    if len(signature.inputs) != 1:
        return signature
    (image,) = signature.inputs
    if image.shape is None or image.shape[2:] != (-1, -1):
        return signature
    # The NMS in a graph is unrolled for the batch size of the export, even if the graph declares any size.
    batch = 1 if export.selects_boxes else image.shape[0]
    sized = image.model_copy(update={"shape": (batch, image.shape[1], *export.size)})
    return signature.model_copy(update={"inputs": (sized,)})
