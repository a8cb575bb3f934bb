"""Properties of an output in the sample run, in one model and across all models. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.model_description import LastOperator, SampleOutput
from ensemblectl.importing.init.evidence import InspectedModel

MAX_LOGIT = 100.0
"""Values of a larger magnitude are not taken for logits."""


def list_output_names(model: InspectedModel) -> list[str]:
    """Return the names by which `--task` refers to a model's outputs."""
    return [sample.name or f"output_{index}" for index, sample in enumerate(model.sample.outputs)]


def row_shape(sample: SampleOutput) -> tuple[int, ...]:
    """Return an output's shape without the batch axis."""
    return (sample.shape or ())[1:]


def with_row_shape(sample: SampleOutput, shape: Sequence[int]) -> SampleOutput:
    """Return an output with another shape after the batch axis."""
    return sample.model_copy(update={"shape": (-1, *shape)})


def is_single_value(sample: SampleOutput) -> bool:
    """Return whether an output has one value per row."""
    return row_shape(sample) in ((), (1,))


def is_float(sample: SampleOutput) -> bool:
    """Return whether an output is a floating-point tensor."""
    return sample.datatype is not None and sample.datatype.fractions


def is_label(sample: SampleOutput) -> bool:
    """Return whether an output is one class index or name per row."""
    return sample.datatype in (Datatype.INT32, Datatype.INT64, Datatype.BYTES) and is_single_value(sample)


def is_in_unit_range(sample: SampleOutput) -> bool:
    """Return whether all sample values are between 0 and 1."""
    if sample.lowest is None or sample.highest is None:
        return False
    return 0 <= sample.lowest <= sample.highest <= 1


def is_distribution(sample: SampleOutput) -> bool:
    """Return whether the sample values are probabilities or log-probabilities over one axis."""
    return sample.distributions or sample.log_distributions


@dataclass(frozen=True)
class MatchedOutput:
    """An output of the ensemble, and the output of each model that corresponds to it."""

    name: str
    models: Sequence[InspectedModel]
    indices: Sequence[int]
    """The position among each model's outputs."""

    @property
    def samples(self) -> list[SampleOutput]:
        """Each model's output in its sample run."""
        return [model.sample.outputs[index] for model, index in zip(self.models, self.indices, strict=True)]

    @property
    def shape(self) -> tuple[int, ...]:
        """The row shape with the longest last axis; a model that lacks classes has a shorter one."""
        return max(map(row_shape, self.samples), key=lambda shape: shape[-1:])

    @property
    def lowest(self) -> float:
        return min(sample.lowest or 0 for sample in self.samples)

    @property
    def highest(self) -> float:
        return max(sample.highest or 0 for sample in self.samples)

    @property
    def is_float(self) -> bool:
        return is_float(self.samples[0])

    @property
    def is_vector(self) -> bool:
        """Whether a row has one axis, with a fixed size above 1."""
        return len(self.shape) == 1 and self.shape[0] > 1

    @property
    def has_class_names(self) -> bool:
        return any(sample.classes for sample in self.samples)

    @property
    def is_bounded(self) -> bool:
        """Whether all values are between 0 and 1. After a linear layer, that is a coincidence."""
        return all(is_in_unit_range(sample) and sample.operator is not LastOperator.LINEAR for sample in self.samples)

    @property
    def is_like_sigmoids(self) -> bool:
        """Whether a row has several values that could each be a probability."""
        return self.is_bounded and self.shape not in ((), (1,))

    @property
    def is_like_logits(self) -> bool:
        """Whether a row is a vector of moderate values, of which some are negative."""
        return self.is_vector and -MAX_LOGIT <= self.lowest < 0 and self.highest <= MAX_LOGIT
