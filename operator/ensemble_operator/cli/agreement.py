"""A model file as `init` knows it, and what the manifest is to say of several. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from ensemble_runtime.config import Datatype, Precision, Predictions, Rule
from ensemble_runtime.config.model_description import (
    DescribedModel,
    ImagePreprocessing,
    Sample,
    Signature,
    TensorSignature,
    TokenizerInfo,
)
from ensemble_runtime.errors import ModelInvalidError


@dataclass(frozen=True)
class InspectedModel:
    """A file that can be run, and what came of it."""

    file: str
    """As it was typed."""
    signature: Signature
    sample: Sample
    architecture: str | None = None
    """What it has in common with files that differ in weights alone."""
    images: ImagePreprocessing | None = None
    """What it was trained with, where its publisher tells."""
    tokenizer: TokenizerInfo | None = None
    """What lies beside a model of tokens."""
    pairs: bool = False
    """Whether it was trained with two texts a row, where its publisher tells."""

    @property
    def inputs(self) -> list[TensorSignature]:
        """With the shapes that were taken."""
        pairs = zip(self.signature.inputs, self.sample.inputs, strict=True)
        return [tensor.model_copy(update={"shape": shape}) for tensor, shape in pairs]


@dataclass(frozen=True)
class EnsembleTensor:
    """An input or output of the ensemble."""

    name: str
    datatype: Datatype
    shape: tuple[int, ...]
    max_length: int | None = None
    remark: str = ""
    rule: Rule | None = None
    classes: tuple[str, ...] = ()
    examples: tuple[str, ...] = ()


@dataclass(frozen=True)
class MemberOverrides:
    """What one member has otherwise than the ensemble."""

    inputs: Mapping[str, str] = field(default_factory=dict)
    outputs: Mapping[str, str] = field(default_factory=dict)
    predictions: Predictions | None = None
    precision: Precision = Precision.FP32
    classes: tuple[str, ...] = ()


@dataclass(frozen=True)
class EnsembleSignature:
    """What the manifest is to say of all members, and of each."""

    inputs: tuple[EnsembleTensor, ...]
    outputs: tuple[EnsembleTensor, ...]
    predictions: Predictions
    remark: str
    """Why these predictions, where that was a choice."""
    overrides: tuple[MemberOverrides, ...]


def require_runnable(described: DescribedModel) -> InspectedModel:
    """A described file as one that can be a member.

    Raises:
        ModelInvalidError: It cannot.
    """
    if described.refused is not None or described.signature is None or described.sample is None:
        raise ModelInvalidError(f"{described.file}: {described.refused}")
    return InspectedModel(
        described.file,
        described.signature,
        described.sample,
        described.architecture,
        images=described.images,
        tokenizer=described.tokenizer,
        pairs=described.pairs,
    )
