"""The manifest's settings for explanations, and what an explanation of an ensemble refers to."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Annotated

from pydantic import Field, StringConstraints

from ensemble_runtime.config.base import Schema
from ensemble_runtime.config.combining.combination import FieldError
from ensemble_runtime.config.member import TensorSpec
from ensemble_runtime.config.record_columns import has_scalar_keys, list_record_keys
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec
from ensemble_runtime.config.transforms.spec import (
    Transformable,
    derive_request_signature,
    find_app_options,
    has_side_effects,
)
from ensemble_runtime.config.verification import Verification

BACKGROUND_KEY = "spec.explanation"
"""The key of the background file among the members' fetched files. No member can have this name."""

BACKGROUND_ROWS = 100
MAX_COLUMNS = 1024
"""The gateway's event loop plans the rows of one record at once, which then takes a few milliseconds."""


class BackgroundFile(Verification):
    """The location and digest of a file with rows of the user's data."""

    uri: Annotated[str, StringConstraints(pattern=r"^[a-z][a-z0-9+.-]*://.+", max_length=2048)] = Field(
        description="The file that `init --explain` or `save` wrote, with any scheme that `model.uri` accepts."
    )


class Explanation(Schema):
    """Enables explanations of the ensemble's result."""

    background: BackgroundFile = Field(description="The rows with which each record is compared.")


def name_explained_columns(spec: TensorSpec) -> tuple[str, ...]:
    """Return the columns of an input. A vector without names has numbered ones, and any other tensor counts as one."""
    if len(spec.shape) == 1 and not has_scalar_keys(spec):
        return tuple(f"{spec.name}_{index}" for index in range(spec.shape[0]))
    return list_record_keys(spec)


def list_explained_columns(inputs: Sequence[TensorSpec]) -> list[str]:
    """Return the columns of all inputs. A column that feeds several inputs is listed once."""
    return list(dict.fromkeys(name for spec in inputs for name in name_explained_columns(spec)))


def list_explainable_outputs(outputs: Sequence[ItemSpec]) -> list[ItemSpec]:
    """Return the outputs that are a float or a vector of floats. The first one is the default."""
    numeric = [spec for spec in outputs if spec.datatype.fractions and spec.fixed and len(spec.shape) <= 1]
    return sorted(numeric, key=lambda spec: spec.is_derived or bool(spec.on_request))


def find_obstacle(signature: ItemSignature) -> str | None:
    """Return why the results of an ensemble cannot be explained, or None if they can."""
    for spec in signature.inputs:
        if spec.media_types or not spec.fixed:
            return f"input '{spec.name}' is a file or has a variable shape, and only tables can be explained"
    count = len(list_explained_columns(signature.inputs))
    if count > MAX_COLUMNS:
        return f"got {count} columns, expected at most {MAX_COLUMNS}"
    if not list_explainable_outputs(signature.outputs):
        return "no output is a float or a vector of floats"
    return None


def check_explanation(ensemble: Transformable, explanation: Explanation | None) -> Iterator[FieldError]:
    """Yield an error if an ensemble enables explanations that it cannot have."""
    if explanation is None:
        return
    obstacle = find_obstacle(derive_request_signature(ensemble))
    if has_side_effects(ensemble):
        obstacle = "an explanation runs synthetic records, and the saved functions have side effects"
    if find_app_options(ensemble) is not None:
        obstacle = "a web app has only its own routes"
    if obstacle is not None:
        yield ("explanation",), f"{obstacle}; remove the field"
