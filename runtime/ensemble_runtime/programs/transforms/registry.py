"""Instantiates the transforms of an ensemble."""

from __future__ import annotations

import pkgutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from ensemble_runtime.config import Combination, Member, Serving, TensorSpec
from ensemble_runtime.config.transforms.base import TransformOptions
from ensemble_runtime.config.transforms.spec import (
    Transformable,
    TransformSpec,
    derive_signatures,
    format_file_key,
    list_transform_files,
)
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.data.storage.cache import FetchedModel, fetch, verified_path
from ensemble_runtime.errors import EnsembleError, ModelInvalidError
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.transforms.base import BatchTransform, Transform, TransformContext
from ensemble_runtime.programs.transforms.chain import Chain
from ensemble_runtime.util.installation import suggest_extras


@dataclass(frozen=True)
class ChainSpec:
    """The fields of a spec that its transforms read."""

    transforms: Sequence[TransformSpec]
    inputs: Sequence[TensorSpec]
    outputs: Sequence[TensorSpec]
    members: Sequence[Member]
    combination: Combination
    serving: Serving


def fetch_transform_files(ensemble: Transformable, cache: Path) -> dict[str, FetchedModel]:
    """Fetch the files of all transforms and verify their digests; see `storage.cache.fetch`."""
    return {key: fetch(source, cache) for key, source in list_transform_files(ensemble.transforms).items()}


def load_chain(
    ensemble: Transformable,
    files: Mapping[str, FetchedModel] | None = None,
    threads: int = 1,
    example_shape: tuple[int, ...] | None = None,
    device: str = "cpu",
) -> Chain:
    """Load the transforms of an ensemble that has some.

    Args:
        ensemble: A validated spec or `RuntimeConfig`.
        files: The result of `fetch_transform_files`.
        threads: The number of cores that the transforms may use.
        example_shape: See `TransformContext.example_shape`.
        device: See `TransformContext.device`.

    Raises:
        EnsembleError: A transform or one of its libraries cannot be loaded.
    """
    files = files or {}
    signatures = derive_signatures(ensemble)
    members = tuple(member.name for member in ensemble.members if not member.shadow)
    transforms = []
    for index, spec in enumerate(ensemble.transforms or ()):
        paths = {role: verified_path(files[format_file_key(index, role)]) for role in spec.files or ()}
        options = spec.parse_options()
        context = TransformContext(
            items=signatures[index],
            parts=signatures[index + 1],
            files=paths,
            find_samples=partial(verified_path, files[SAMPLES_KEY]) if SAMPLES_KEY in files else None,
            combination=ensemble.combination,
            members=members if options.names_members else (),
            threads=threads,
            ensemble=ensemble,
            example_shape=example_shape if index == 0 else None,
            device=device,
        )
        transforms.append(_create_transform(f"transforms[{index}]", options, context))
    return Chain(transforms)


def _create_transform(place: str, options: TransformOptions, context: TransformContext) -> Transform[Any]:
    try:
        transform = pkgutil.resolve_name(options.implementation)(options, context)
    except EnsembleError as error:
        error.args = (f"{place}: {error}",)
        raise
    except ImportError as error:
        remedy = suggest_extras(options.extra) if options.extra else "install the package"
        raise ModelInvalidError(f"{place}: {summarize_error(error)}; {remedy}") from error
    except Exception as error:
        raise ModelInvalidError(f"{place}: cannot be loaded: {summarize_error(error)}") from error
    if not isinstance(transform, Transform):
        raise ModelInvalidError(f"{place}: got {type(transform).__name__}, expected a subclass of Transform")
    if options.is_batched != isinstance(transform, BatchTransform):
        raise ModelInvalidError(f"{place}: expected a BatchTransform if, and only if, the options say `batched`")
    return transform
