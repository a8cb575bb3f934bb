"""The request of `ensemble-runtime profile-transforms`."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field

from ensemble_runtime.config.base import Schema, Sha256
from ensemble_runtime.config.combining.combination import Combination
from ensemble_runtime.config.member import Member, TensorSpec
from ensemble_runtime.config.serving import Serving
from ensemble_runtime.config.transforms.spec import TransformSpec
from ensemble_runtime.config.verification import Verification

TRANSFORM_DEVICE_TYPE = "cpu-1"
"""The device type of a transform's profile, whose times are CPU seconds."""


class TransformProfileRequest(Schema):
    """A request to measure the transforms of an ensemble. Its members are not loaded."""

    digest: Sha256 = Field(description="The key of the profile, which the records repeat.")
    transforms: tuple[TransformSpec, ...] = Field(min_length=1)
    inputs: tuple[TensorSpec, ...] = Field(min_length=1)
    outputs: tuple[TensorSpec, ...] = Field(min_length=1)
    members: tuple[Member, ...] = Field(min_length=1)
    combination: Combination = Field(default_factory=Combination)
    serving: Serving = Field(default_factory=Serving)
    item_shape: tuple[int, ...] | None = Field(None, description="The size of the synthetic item.")
    data: Path | None = Field(None, description="An npz file of items to measure instead, with keys `INDEX/INPUT`.")
    verification: Verification | None = Field(None, description="Its first request replaces the synthetic item.")
