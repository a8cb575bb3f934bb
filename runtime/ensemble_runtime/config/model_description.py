"""What a model file tells of itself, as documents that both wings read; `members/signature.py` fills them in."""

from __future__ import annotations

from pydantic import Field

from ensemble_runtime.config.base import Datatype, ModelFormat, Schema


class TensorSignature(Schema):
    """An input or output as the file has it: with the batch axis, and with what no manifest could name."""

    name: str | None = Field(None, description="None where the format keeps no name for it.")
    datatype: Datatype | None = Field(None, description="None where it is unknown, or is not numbers.")
    shape: tuple[int, ...] | None = Field(
        None, description="The batch axis first; -1 is variable. None where the file does not tell."
    )
    kind: str | None = Field(
        None, description="What it is in the file's own words where no manifest can say it, e.g. a sequence of maps."
    )
    classes: tuple[str, ...] = Field(
        (), description="Of an output: what the places of its last dimension stand for, where the file tells."
    )

    examples: tuple[str, ...] = Field((), description="Of an input: texts that it knows, where it takes no others.")

    @property
    def fixed_batch(self) -> int | None:
        """The only number of rows that it takes, where the file was exported with one."""
        return self.shape[0] if self.shape and self.shape[0] > 0 else None


class Signature(Schema):
    """What a file takes and puts out, in its own order."""

    format: ModelFormat
    inputs: tuple[TensorSignature, ...]
    outputs: tuple[TensorSignature, ...] | None = Field(None, description="None where only a run can tell.")


class SampleOutput(TensorSignature):
    """An output as it came out of a run; `shape` has -1 where sizes followed those of the input."""

    lowest: float | None = Field(None, description="Of all values; None of no numbers.")
    highest: float | None = None
    distributions: bool = Field(False, description="Every row's last axis sums to 1 without a negative number.")


class Sample(Schema):
    """What a few made-up rows came to."""

    inputs: tuple[tuple[int, ...], ...] = Field(description="Shapes that were taken, as in a signature.")
    outputs: tuple[SampleOutput, ...]
    max_length: int | None = Field(None, description="Longest variable dimension that was taken, of those tried.")
    samples: int | None = Field(
        None, description="Of sound: what lasts some seconds. The answers to it are far shorter."
    )


ChannelValues = tuple[float, float, float]


class ImagePreprocessing(Schema):
    """What a model's publisher did to images while it was trained."""

    height: int = Field(gt=0, description="What it got of each image, in pixels.")
    width: int = Field(gt=0)
    shortest: int | None = Field(
        None, gt=0, description="The shorter side is scaled to this, and the middle kept. None: all of it is squeezed."
    )
    halves_to_even: bool = Field(
        False, description="Half a pixel beside the middle is rounded as torchvision does; else it is dropped."
    )
    cubic: bool = Field(False, description="Scaled by a cubic; else linearly.")
    mean: ChannelValues = Field(description="Of each colour, with pixels from 0 to 1.")
    deviation: ChannelValues


class TokenizerInfo(Schema):
    """A tokenizer that was found beside a model."""

    uri: str
    sha256: str
    vocabulary: str = Field(description="What tokenizers share that give a text the same numbers.")


class DescribedModel(Schema):
    """All that is known of a file without a manifest, or why it is none that can be served."""

    file: str
    sha256: str | None = None
    architecture: str | None = Field(None, description="What files share that differ in weights alone.")
    signature: Signature | None = None
    sample: Sample | None = None
    images: ImagePreprocessing | None = Field(None, description="Where what lies beside the file tells.")
    tokenizer: TokenizerInfo | None = Field(None, description="What lies beside a model of tokens.")
    pairs: bool = Field(False, description="Whether it was trained with two texts a row, where that is told.")
    refused: str | None = None


class DescriptionRequest(Schema):
    """Which files to describe."""

    files: tuple[str, ...] = Field(min_length=1, description="Paths on this machine, or addresses as in a manifest.")
    digests: dict[str, str] = Field({}, description="Of files that were fetched before, by their address.")
    tokenizers: bool = Field(False, description="Whether all models need their tokenizers, wherever they are.")
    shapes: dict[str, tuple[int, ...]] = Field(
        {}, description="Of inputs whose files do not tell them, without the batch axis; -1 is variable."
    )
