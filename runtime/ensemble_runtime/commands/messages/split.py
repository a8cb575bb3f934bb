"""The request and the result of `ensemble-runtime split`, which returns the rows that transforms make of items."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field

from ensemble_runtime.config.base import Schema
from ensemble_runtime.config.combining.combination import Combination
from ensemble_runtime.config.member import Member, TensorSpec
from ensemble_runtime.config.serving import Serving
from ensemble_runtime.config.transforms.spec import TransformSpec


class ItemBatch(Schema):
    """Some items of one shape. A batch with a file has one item."""

    arrays: dict[str, Path] = Field({}, description="An .npy file with a batch axis, by input name.")
    files: dict[str, Path] = Field({}, description="The files, by input name.")
    name: str = Field(description="The batch's name in messages.")


class ChainRequest(Schema):
    """The fields of a spec that a command needs in order to load the transforms."""

    transforms: tuple[TransformSpec, ...]
    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    members: tuple[Member, ...]
    combination: Combination
    serving: Serving = Serving()


class SplitRequest(ChainRequest):
    """The input of `ensemble-runtime split`."""

    batches: tuple[ItemBatch, ...]
    rows_per_item: int = Field(ge=1, description="At most so many rows are kept, from all over an item.")
    max_bytes: int = Field(ge=1, description="No further item is split once the rows have this size.")
    folder: Path = Field(description="An existing folder for the rows.")


class SplitRows(Schema):
    """Some rows of one shape."""

    arrays: dict[str, Path] = Field(description="An .npy file with a batch axis, by input name.")
    items: tuple[int, ...] = Field(description="The index of each row's item, counted over all batches.")
