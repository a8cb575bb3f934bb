"""The results of building outputs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ensemble_runtime.config import Predictions
from ensemblectl.importing.init.evidence import Names
from ensemblectl.importing.init.samples import MatchedOutput
from ensemblectl.importing.init.tensors import EnsembleTensor


@dataclass(frozen=True)
class BuiltOutput:
    """An output that is combined from an output of each member."""

    tensor: EnsembleTensor
    matched: MatchedOutput
    member_predictions: Sequence[Predictions] = ()
    """Whether each member returns logits, probabilities or a mask; empty unless the output classifies."""
    member_classes: Sequence[Names] = ()
    """Each member's `classes`; empty unless this is the first output with classes."""


@dataclass(frozen=True)
class MemberOutputFields:
    """The manifest fields that describe how a member's outputs differ from the ensemble's."""

    names: Mapping[str, str]
    classes: Names
    predictions: Predictions | None = None
    detection: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True)
class InferredOutputs:
    """The ensemble's outputs, and each member's differences."""

    tensors: tuple[EnsembleTensor, ...]
    predictions: Predictions
    """The value of `combination.predictions`."""
    members: Sequence[MemberOutputFields]
