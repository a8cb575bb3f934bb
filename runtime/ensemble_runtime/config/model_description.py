"""Documents that describe model files. `tools.describe` produces them and `ensemblectl init` reads them."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Literal

from pydantic import Field

from ensemble_runtime.config.base import ColumnType, Datatype, Schema, TruncationSide
from ensemble_runtime.config.formats import FormatName

EXPORT_SOURCE_KEY = "exported_from"
"""The key under which `ensemblectl export` records a model's source in ``config.json``, for `ensemblectl verify`."""
METADATA_FILES = ("config.json", "preprocessor_config.json", "tokenizer.json", "tokenizer_config.json")
"""Files beside a model that `init` reads."""


class FeatureUse(StrEnum):
    """What a model does with a column."""

    NUMBER = "Number"
    """It computes with the value, which may be a float, an integer or a Boolean."""
    CODE = "Code"
    """It takes a pandas `category`, and splits on the codes."""
    ENCODED = "Encoded"
    """An encoder looks the value up among its categories."""
    HASHED = "Hashed"
    """It hashes the value as a string, which may spell an integer or a Boolean."""
    TEXT = "Text"
    """It splits the value into words."""
    UNKNOWN = "Unknown"
    """It passes the value to the user's own code."""
    UNUSED = "Unused"


class ColumnSignature(Schema):
    """A column of the table that a model takes. Values are spelled as in a BYTES input, but Booleans as 0 and 1."""

    name: str = Field("", description="Empty if the model was trained without names.")
    use: FeatureUse = FeatureUse.NUMBER
    type: ColumnType | None = Field(None, description="The type that the model needs; None if several would do.")
    is_text: bool = Field(False, description="Whether the model needs the column in a BYTES input.")
    is_guess: bool = Field(False, description="Whether only a trial run supports the type.")
    categories: tuple[str, ...] = Field((), description="The values of training, in the order of their codes.")
    min_categories: int = Field(0, description="Without `categories`, the number of them that the splits imply.")
    literal_values: tuple[str, ...] = Field((), description="The words such as None that the model knows as values.")
    is_free_text: bool = Field(False, description="Whether a step after the user's code splits the value into words.")
    reads_codes: bool = Field(False, description="Whether the user's code depends on the list of all categories.")
    needs_listing: bool = Field(False, description="Whether only the user's rows show whose `categories` these are.")
    is_damaged: bool = Field(False, description="Whether the file has lost the end of the last `categories`.")
    examples: tuple[str, ...] = Field((), description="Valid values; empty if any value of the type is valid.")


class SampleColumn(Schema):
    """A column of `ensemblectl init --data`. Values are spelled as in `ColumnSignature`."""

    name: str
    type: ColumnType
    is_empty: bool = Field(False, description="Whether all values are null, so that `type` is arbitrary.")
    has_infinity: bool = False
    is_category: bool = Field(False, description="Whether the file stores the values as a pandas `category`.")
    values: tuple[str, ...] = Field((), description="The first rows; null is the empty string.")
    texts: tuple[str, ...] = Field((), description="The same rows as a String column or an untyped input gets them.")
    largest: int = Field(
        0, description="The largest magnitude of an integer, or the size of the longest text in bytes."
    )
    distinct: frozenset[str] = Field(
        frozenset(), exclude=True, description="The strings or the categories of all rows."
    )
    typical: tuple[str, ...] = Field((), exclude=True, description="The rounded median and quartiles of numbers.")
    keeps_null_words: bool = Field(False, exclude=True, description="Whether the format can tell None from null.")
    stray_cell: str = Field("", exclude=True, description="For numbers with some text, a message that names it.")

    @property
    def is_numeric(self) -> bool:
        """Whether the values are numbers or Booleans."""
        return not self.type.needs_text


class TensorSignature(Schema):
    """An input or output as the file declares it, including the batch axis and types that a manifest cannot express."""

    name: str | None = Field(None, description="None if the format stores no name.")
    datatype: Datatype | None = Field(None, description="None if unknown or unsupported.")
    shape: tuple[int, ...] | None = Field(
        None, description="The batch axis first; -1 is variable. None if the file has no shape."
    )
    kind: str | None = Field(
        None, description="A description of a type that a manifest cannot express, e.g. a sequence of maps."
    )
    classes: tuple[str, ...] = Field(
        (), description="For an output, the class names along its last dimension, if the file has them."
    )

    examples: tuple[str, ...] = Field((), description="For an input, valid values in row-major order.")
    text_columns: dict[int, str] = Field(
        {},
        description="For a table without `features`, the columns that are text, by position, each with a known value. "
        "The value is empty if the model hashes its categories, so that they may be integers too.",
    )
    features: tuple[ColumnSignature, ...] = Field(
        (), description="For a table, its columns, if the backend reads them by name and by type from any input."
    )
    takes_frame: bool = Field(False, description="For a table, whether the model sees the dtype of each column.")
    takes_any_columns: bool = Field(False, description="Whether `features` are only those of the user's rows.")
    threshold: float | None = Field(
        None, description="For a binary output, the tuned probability above which the label is the second class."
    )
    quantiles: tuple[float, ...] = Field((), description="For an output, the levels of its quantile loss.")
    objective: str = Field("", description="For the output of a booster, its objective in the library's spelling.")
    accepts_infinity: bool = Field(False, description="For a table, whether infinite values get finite predictions.")

    @property
    def fixed_batch(self) -> int | None:
        """The static batch size, if the model was exported with one."""
        return self.shape[0] if self.shape and self.shape[0] > 0 else None


class Signature(Schema):
    """A model's inputs and outputs, in the file's order."""

    format: FormatName
    notes: tuple[str, ...] = Field((), description="Facts about the file that `ensemblectl init` reports.")
    guesses: tuple[str, ...] = Field((), description="Doubts about the file that `ensemblectl init` warns about.")
    modules: tuple[str, ...] = Field((), description="The Python files beside a pickle that it imports.")
    is_pickled: bool = Field(False, description="Loading the file needs `allowPickle`.")
    trained_with: tuple[str, ...] = Field((), description="The versions of training, as `name==version`.")
    inputs: tuple[TensorSignature, ...]
    outputs: tuple[TensorSignature, ...] | None = Field(None, description="None if only a run reveals them.")
    class_name: str | None = Field(None, description="The class that declares the signature, if the file is code.")


class LastOperator(StrEnum):
    """The operator that computes an output, ignoring reshapes and casts."""

    SOFTMAX = "Softmax"
    LOG_SOFTMAX = "LogSoftmax"
    SIGMOID = "Sigmoid"
    ARGMAX = "ArgMax"
    CLASSIFIER = "a classifier"
    REGRESSOR = "a regressor"
    LINEAR = "a linear layer"


class ModelEvidence(Schema):
    """The parts of a model file from which `ensemblectl init` infers the kinds of its outputs."""

    operators: tuple[LastOperator | None, ...] = Field((), description="The last operator of each output, if known.")
    metadata: dict[str, str] = Field(
        {}, description="Entries such as `objective`, `problem_type` and `feature_names`; lists are JSON."
    )


class DeclaredTask(Schema):
    """The task that a model's metadata declares."""

    task: str = Field(description="A value of `ensemblectl init --task`.")
    source: str = Field(description="The metadata entry, for messages.")


class SampleOutput(TensorSignature):
    """An output observed in a run; `shape` has -1 where the size varies with the input."""

    lowest: float | None = Field(None, description="The minimum value; None if not numeric.")
    highest: float | None = None
    distributions: bool = Field(False, description="All values are non-negative and sum to 1 over `axis`.")
    log_distributions: bool = Field(False, description="The exponentials of the values sum to 1 over `axis`.")
    axis: int = Field(-1, description="The axis of a distribution, counted without the batch axis; -1 is the last.")
    unit_norm: bool = Field(False, description="Every row has an L2 norm of 1.")
    integral: bool = Field(False, description="All values are integers, whatever the datatype.")
    box_layout: str | None = Field(None, description="The detection layout that the values are consistent with.")
    operator: LastOperator | None = None


class TrialRun(Schema):
    """The result of running a model on synthetic inputs."""

    inputs: tuple[tuple[int, ...], ...] = Field(description="The accepted input shapes, as in a signature.")
    outputs: tuple[SampleOutput, ...]
    max_length: int | None = Field(None, description="The longest variable dimension that was tried and accepted.")
    samples: int | None = Field(
        None, description="For audio, the default input length in samples; outputs are much shorter."
    )


ChannelValues = tuple[float, float, float]
_Side = Annotated[int, Field(gt=0, le=2**14)]


class ImagePreprocessing(Schema):
    """The image preprocessing that a model was trained with."""

    height: int = Field(gt=0, description="The model's input size in pixels.")
    width: int = Field(gt=0)
    shortest: int | None = Field(None, gt=0, description="Resize the shorter side to this, then center-crop.")
    halves_to_even: bool = Field(
        False, description="Round the crop offset half to even, as torchvision does, instead of down."
    )
    cubic: bool = Field(False, description="Use bicubic instead of bilinear interpolation.")
    mean: ChannelValues = Field(description="Per channel, for pixel values in [0, 1].")
    deviation: ChannelValues
    resized: tuple[int, int] | None = Field(
        None, description="Instead of `shortest`: resize to this height and width, then center-crop."
    )
    crop_fraction: float | None = Field(None, description="The share of a side that the crop keeps, if it is stated.")
    other_filter: Literal["Nearest", "Lanczos"] | None = Field(None, description="Replaces bilinear interpolation.")
    is_bgr: bool = Field(False, description="Reverse the channels before the normalization.")
    guess: str | None = Field(None, description="How this may differ from the publisher's preprocessing.")


class UltralyticsExport(Schema):
    """The metadata of a detector or a classifier that Ultralytics has exported."""

    task: Literal["detect", "classify"]
    size: tuple[_Side, _Side] = Field(description="Height and width: its `imgsz`.")
    stride: _Side
    is_dynamic: bool = Field(False, description="Whether it takes any size that is a multiple of `stride`.")
    selects_boxes: bool = Field(False, description="Whether it includes NMS, or has an end-to-end head.")
    is_transformer: bool = Field(False, description="Whether it is an RT-DETR, which is not letterboxed.")
    release: tuple[int, ...] = Field((), description="The version of Ultralytics that has written it.")


class TokenizerInfo(Schema):
    """A tokenizer file found next to a model."""

    uri: str
    sha256: str
    vocabulary: str = Field(description="A hash of the vocabulary.")
    max_length: int | None = Field(None, description="The length to which it truncates; None if it sets no limit.")
    saved_length: int | None = Field(None, description="The truncation length in tokenizer.json.")
    side: TruncationSide = TruncationSide.RIGHT


class DescribedModel(Schema):
    """The description of a model file, or the reason why it cannot be served."""

    file: str
    sha256: str | None = None
    architecture: str | None = Field(None, description="A hash shared by models that differ only in weights.")
    signature: Signature | None = None
    sample: TrialRun | None = None
    images: ImagePreprocessing | None = Field(None, description="From the metadata next to the file.")
    images_error: str | None = Field(None, description="The setting in that metadata that cannot be reproduced.")
    ultralytics: UltralyticsExport | None = None
    tokenizer: TokenizerInfo | None = Field(None, description="The tokenizer next to a language model.")
    pairs: bool = Field(False, description="Whether the metadata indicates a text-pair model.")
    task: DeclaredTask | None = None
    classes: tuple[str, ...] = Field((), description="The class names in the metadata.")
    columns: tuple[str, ...] = Field((), description="The feature names in the metadata.")
    unread: dict[str, str] = Field({}, description="The cause for each metadata file that could not be read.")
    refused: str | None = None


class ResolvedModel(Schema):
    """A model file of a Triton repository, MLflow model or OCI artifact, with the facts that its source declares."""

    file: str | None = Field(None, description="A local path or a model URI. None if the model is left out.")
    name: str = Field("", description="The name in the source, from which the member's name is derived.")
    is_optional: bool = Field(False, description="Whether the file is skipped if it is not a usable model.")
    inputs: tuple[TensorSignature, ...] = Field((), description="Used where the file records no shapes.")
    metadata: dict[str, str] = Field({}, description="Defaults for the entries of `ModelEvidence.metadata`.")
    trained_with: tuple[str, ...] = Field((), description="The versions of training, as `name==version`.")
    notes: tuple[str, ...] = ()
    guesses: tuple[str, ...] = ()


class DescriptionRequest(Schema):
    """The files to describe."""

    files: tuple[str, ...] = Field(min_length=1, description="Local paths or model URIs.")
    allow_pickle: bool = Field(False, description="Load pickled models, instead of rejecting them.")
    digests: dict[str, str] = Field({}, description="Digests of already fetched files, by URI.")
    resolved: dict[str, ResolvedModel] = Field({}, description="The facts that sources declare, by file.")
    table: tuple[SampleColumn, ...] = Field((), description="The user's rows, on which the models are run.")
    row_shapes: dict[str, tuple[int, ...]] = Field(
        {}, description="If the user's rows are tensors, the shape of the largest row of each array, by its name."
    )
    allow_code: bool = Field(False, description="Run files that are programs, instead of rejecting them.")
    tokenizers: bool = Field(False, description="Search for a tokenizer next to every model, and read its settings.")
    shapes: dict[str, tuple[int, ...]] = Field(
        {}, description="Input shapes that the files lack, without the batch axis; -1 is variable."
    )
