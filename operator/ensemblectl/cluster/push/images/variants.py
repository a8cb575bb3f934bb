"""Chooses among the variants of the runtime image. Each has at most one version of torch and of CUDA."""

from __future__ import annotations

from ensemble_runtime.config.pins import parse_release
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.cluster.push.images.needs import TORCH, Needs, list_problems, read_image_versions

_FIRST_TORCH_FOR_CUDA_13 = (2, 11)
"""PyPI has one build of each release of torch for Linux."""


def find_torch_variant(version: str) -> str:
    """Return the variant with the CUDA of a release of torch."""
    return "full" if parse_release(version) >= _FIRST_TORCH_FOR_CUDA_13 else "cuda12"


def select_chart_variant(needs: Needs) -> str | None:
    """Return the chart's image that the pins call for, or None to leave the choice to the operator."""
    if needs.torch is None:
        needs_more_packages = list_problems(needs, needs.variant) and not list_problems(needs, "full")
        return "full" if needs_more_packages else None
    variant = find_torch_variant(needs.torch)
    is_same_release = parse_release(read_image_versions(variant)[TORCH])[:2] == parse_release(needs.torch)[:2]
    return variant if is_same_release else None


def select_built_variant(needs: Needs, requested: str | None) -> str:
    """Return the variant of an own image.

    Raises:
        ModelInvalidError: The requested variant has another CUDA than the pinned torch.
    """
    is_onnx_enough = needs.variant == "onnx" and not needs.may_use_gpus
    if requested == "onnx" or (requested is None and is_onnx_enough):
        return "onnx"
    if needs.torch is None:
        return requested or "full"
    variant = find_torch_variant(needs.torch)
    if requested not in (None, variant):
        raise ModelInvalidError(
            f"--variant: got '{requested}', expected '{variant}', which has the CUDA of torch {needs.torch}; remove "
            "the option and `placement.imageVariant`, or save the ensemble with another torch"
        )
    return variant
