"""The encoding of a member's `calibration`: the activation ranges from which every node derives the same INT8 model."""

from __future__ import annotations

import base64
import zlib
from typing import Annotated, Literal, Self

from pydantic import BaseModel, Field, StringConstraints, model_validator

MAX_CALIBRATION_LENGTH = 2**16
_MAX_DECODED_BYTES = 2**22

_Bound = Annotated[float, Field(allow_inf_nan=False, ge=-1e30, le=1e30)]


class TensorRange(BaseModel, frozen=True):
    """The quantization of one activation."""

    low: _Bound
    high: _Bound
    smoothing: Annotated[str, StringConstraints(pattern=r"^[a-z]*$")] = ""
    """One letter for each channel, which is divided by 1 (a), 2 (b), 4 (c), ... before the range applies."""

    @model_validator(mode="after")
    def _check_order(self) -> Self:
        if not self.low <= 0 <= self.high or self.low == self.high:
            raise ValueError("expected a range around 0")
        return self


class Calibration(BaseModel, frozen=True):
    """The activations that are quantized, by their name in the graph. Layers with other inputs keep their floats."""

    version: Literal[1] = 1
    model: str
    """The model's SHA-256 digest."""
    tensors: dict[str, TensorRange] = Field(min_length=1)
    weight_bits: Literal[7, 8] = 8
    """With 7 bits, the sum of two products fits into the 16 bits in which x86 CPUs without VNNI add them."""

    def encode(self) -> str:
        """Return the value of the manifest field: JSON, compressed with zlib, in base64."""
        # The text is part of the member's digest, so it stays as it was before `weight_bits` existed.
        content = self.model_dump_json(exclude={"weight_bits"} if self.weight_bits == 8 else None)
        return base64.b64encode(zlib.compress(content.encode(), 9)).decode()

    @classmethod
    def decode(cls, text: str) -> Calibration:
        """Parse the value of the manifest field.

        Raises:
            ValueError: The value is damaged, or was written by a later release.
        """
        try:
            stream = zlib.decompressobj()
            content = stream.decompress(base64.b64decode(text, validate=True), _MAX_DECODED_BYTES)
            return cls.model_validate_json(content if stream.eof else b"")
        except (ValueError, zlib.error):
            raise ValueError("`calibration` is damaged; run `ensemblectl optimize --write` again") from None
