"""Members, model sources and tensor specs, shared by the manifest and `RuntimeConfig`."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from fnmatch import fnmatchcase
from itertools import cycle, islice
from typing import Annotated, Self

from pydantic import BeforeValidator, Field, StringConstraints, WithJsonSchema, model_validator

from ensemble_runtime.config import pins
from ensemble_runtime.config.base import (
    MAX_DIMENSIONS,
    MAX_MEMBERS,
    BoxFormat,
    ColumnType,
    Datatype,
    DetectionLayout,
    Link,
    ModelFormat,
    Name,
    ObjectName,
    OutputKind,
    PartitionObjective,
    Precision,
    Predictions,
    RuleName,
    Schema,
    Sha256,
    Spread,
    TensorName,
    TruncationSide,
    optional,
)
from ensemble_runtime.config.calibration import MAX_CALIBRATION_LENGTH, Calibration
from ensemble_runtime.config.formats import FormatName, format_info
from ensemble_runtime.migrations.engines import migrate_engine_pattern

ModelTensorName = Annotated[str, StringConstraints(min_length=1, max_length=256)]
"""A model's own name for a tensor; any characters are allowed."""
ModelOutputRef = Annotated[
    ModelTensorName,
    BeforeValidator(lambda value: str(value) if type(value) is int else value),  # YAML parses an index as an integer
    WithJsonSchema({"x-kubernetes-int-or-string": True}),
]
"""A model's own name for an output, or the output's index."""
Classes = Annotated[
    tuple[Annotated[str, StringConstraints(min_length=1, max_length=256)], ...], Field(max_length=65536)
]

_ClassName = Annotated[str, StringConstraints(pattern=r"^[A-Za-z_][A-Za-z0-9_]*$", max_length=128)]
Pin = Annotated[str, StringConstraints(pattern=pins.PIN_PATTERN, max_length=pins.MAX_PIN_LENGTH)]
_ModuleFile = Annotated[str, StringConstraints(pattern=r"^([A-Za-z0-9_]+/)*[A-Za-z0-9_]+\.py$", max_length=256)]
_Categories = Annotated[tuple[Annotated[str, StringConstraints(max_length=256)], ...], Field(max_length=65536)]

TEXT_BYTES, LABEL_BYTES = 4096, 256
"""Default `maxBytes` of a text input and of a text output."""
MAX_PADDED_TEXT_BYTES = 65_536
"""The largest `maxBytes` to which Text columns are padded."""

CLASSIFYING_KINDS = (OutputKind.MULTI_CLASS, OutputKind.BINARY, OutputKind.MULTI_LABEL, OutputKind.SEGMENTATION)


class Truncation(Schema):
    """The length to which a tokenizer shortens long texts, and the side."""

    max_length: int | None = optional(
        "The most tokens of a row, including special tokens: `model_max_length` in transformers. The input's "
        "`maxLength` and the model's own limit apply too. `init` takes it from tokenizer_config.json, or without that "
        "file from tokenizer.json. Otherwise it writes the model's limit or 1024, and never more than 8192.",
        ge=1,
        le=2**24,
    )
    side: TruncationSide | None = optional(
        "Right keeps the beginning of a text, and Left its end. Default: the side in tokenizer.json, or else Right. "
        "`init` prefers `truncation_side` in tokenizer_config.json."
    )


class ModelSource(Schema):
    """The location, format and digest of a model file."""

    uri: Annotated[str, StringConstraints(pattern=r"^[a-z][a-z0-9+.-]*://.+", max_length=2048)] = Field(
        description=(
            "file://, http(s)://, oci://, or with the matching extra s3://, gs://, az://, hf://; locally relative to "
            "the manifest as file://./name; in a cluster pvc://CLAIM/path for a file on a PersistentVolumeClaim."
        )
    )
    format: FormatName = Field(
        description="ONNX, TorchExport, TorchScript, XGBoost, LightGBM, CatBoost, SKLearn, AutoGluon, Python or a "
        "plug-in; in `prepare`, ONNX, Python or Tokenizer."
    )
    sha256: Sha256 | None = Field(None, description="SHA-256 digest of the file, verified before it is parsed.")
    allow_pickle: bool = Field(False, description="Permit formats whose loading can run code from the file.")
    secret_name: ObjectName | None = Field(
        None, description="In a cluster, a Secret whose keys become environment variables for the download."
    )
    class_name: _ClassName | None = optional("For format Python, the class with the methods `load` and `predict`.")
    allow_code: bool | None = optional(
        "Permit format Python, which runs the file's code. A cluster also needs the Helm value "
        "`customCodeNamespaces` or `allowCustomCode`."
    )
    modules: tuple[_ModuleFile, ...] | None = optional(
        "For a pickle in format SKLearn, the Python files beside it that it imports. `sha256` covers them too.",
        min_length=1,
        max_length=256,
    )
    truncation: Truncation | None = optional("For format Tokenizer, the length and the side of its truncation.")
    trained_with: tuple[Pin, ...] | None = optional(
        "The versions of training, such as `scikit-learn==1.5.2` or `python==3.12`. `init` records them, commands warn "
        "if the installed ones are incompatible, and `--training-env` installs them.",
        min_length=1,
        max_length=pins.MAX_PINS,
    )
    require_versions: bool | None = optional(
        "In `model`, reject installed versions that are incompatible with those of training, instead of warning. "
        "`ensemblectl push` sets it."
    )

    @property
    def identity(self) -> tuple[str | None, str | None, Truncation | None]:
        """The digest and the settings that together determine what a pinned source computes."""
        return self.sha256, self.class_name, self.truncation

    @model_validator(mode="after")
    def _check_truncation(self) -> Self:
        if self.truncation is not None and not format_info(self.format).is_tokenizer:
            raise ValueError(f"`truncation` is for format Tokenizer, and `format` is {self.format}; remove it")
        return self

    @model_validator(mode="after")
    def _check_code(self) -> Self:
        runs_code = format_info(self.format).runs_code
        if runs_code and not self.allow_code:
            raise ValueError(f"`allowCode`: format {self.format} runs the file's code; if you trust it, set it to true")
        if runs_code != (self.class_name is not None):
            raise ValueError("`className` is required by format Python and by no other")
        can_import = format_info(self.format).imports_modules and self.allow_pickle
        if self.modules is not None and not can_import:
            raise ValueError("`modules` requires format SKLearn and `allowPickle: true`")
        return self


class Detection(Schema):
    """The settings with which a detector's outputs are decoded into boxes."""

    layout: DetectionLayout | None = optional(
        "Boxes (default): rows of box, score and class after NMS. YOLOv5, YOLOv8: the raw head. DETR, DeformableDETR: "
        "`logits` and `pred_boxes`. Torchvision: `boxes`, `labels` and `scores`."
    )
    box_format: BoxFormat | None = optional("The model's box format. Default: CXCYWH for YOLO and DETR, else XYXY.")
    score_threshold: float | None = optional(
        "A member's boxes with a lower score are dropped. Default: 0.25 for YOLO, 0.5 for DETR, else 0.", ge=0, le=1
    )
    nms_threshold: float | None = optional(
        "IoU threshold of the NMS that is applied to a raw YOLO head. Default: 0.7.", gt=0, le=1
    )
    image_size: tuple[Annotated[int, Field(ge=1, le=2**20)], ...] | None = optional(
        "Height and width by which relative coordinates (0 to 1) are scaled to pixels.", min_length=2, max_length=2
    )

    @property
    def is_relative(self) -> bool:
        """Whether the decoded boxes are known to have coordinates from 0 to 1."""
        return self.layout in (DetectionLayout.DETR, DetectionLayout.DEFORMABLE_DETR) and self.image_size is None


class Stack(Schema):
    """The predictions of lower levels from which the server computes an input."""

    groups: tuple[Annotated[tuple[Name, ...], Field(min_length=1, max_length=MAX_MEMBERS)], ...] = Field(
        min_length=1,
        max_length=MAX_MEMBERS,
        description="Lists of members, such as the folds of a model. The input has the mean of each list, in order.",
    )
    elements: tuple[Annotated[int, Field(ge=0)], ...] | None = optional(
        "The positions in the members' output to take, such as [1] for the positive class. Default: all.",
        min_length=1,
        max_length=65536,
    )


class TensorSpec(Schema):
    """One input or output, without the batch axis."""

    name: TensorName = Field(description="Name on the wire.")
    datatype: Datatype = Field(description="Element type, as named by the Open Inference Protocol.")
    shape: tuple[Annotated[int, Field(ge=-1, le=2**31 - 1)], ...] = Field(
        max_length=MAX_DIMENSIONS, description="Dimensions without the batch axis; -1 is variable."
    )
    max_length: int = Field(1024, ge=1, le=2**24, description="Upper bound of each variable dimension.")
    max_bytes: int | None = Field(
        None,
        ge=1,
        le=2**24,
        description=f"For BYTES, the maximum string size; by default {TEXT_BYTES}, or {LABEL_BYTES} for an output.",
    )
    examples: tuple[Annotated[str, StringConstraints(max_length=TEXT_BYTES)], ...] = Field(
        (),
        max_length=65536,
        description="For an input, valid values that fill the elements of synthetic rows in rotation. Numbers are "
        "written as strings, and the empty string is null.",
    )
    public_examples: bool | None = optional(
        "For an input, whether clients may see its `examples`. If unset, the model configuration and the web UI show "
        "all of them. `/openapi.json` and `ensemblectl up` then show only categories and integers, and nothing if a "
        "member is a Python class or has a tokenizer."
    )
    rule: RuleName | None = Field(
        None, description="For an output, a rule that overrides `combination.rule`; labels are voted on."
    )
    classes: Classes = Field(
        (), description="For an output, the class names along its class axis, which clients can query."
    )
    columns: Classes | None = optional("For an input, the column names along its last dimension.", min_length=1)
    column_types: tuple[ColumnType, ...] | None = optional(
        "For an input, the type of each of its `columns`. String, Text, Date and Timestamp need the datatype BYTES. "
        "Unlike a String, an empty Text is not null.",
        min_length=1,
        max_length=65536,
    )
    positions: tuple[Annotated[int, Field(ge=0, le=65535)], ...] | None = optional(
        "For one of several inputs, the position of each of its `columns` in a row that is sent as one list. One "
        "input may omit them, and takes the remaining positions.",
        min_length=1,
        max_length=65536,
    )
    literal_values: dict[str, _Categories] | None = optional(
        "For a BYTES input with `columnTypes`: by column, the words such as None and NA that are values. In a CSV "
        "file, they would otherwise be null.",
        min_length=1,
        max_length=65536,
    )
    allow_infinity: bool | None = optional(
        "For an input, accept infinite values in its Float columns. `init` and `save` set it if every member does."
    )
    spare_columns: bool | None = optional(
        "For an input that a saved function fills, its last columns may be unused, and a tabular model reads only the "
        "first ones. `save` sets it, so that a retraining can add features in place."
    )
    padding_of: TensorName | None = optional(
        "For an INT32 input of shape [4], the image input whose padding it holds: left, top, right and bottom. Each "
        "member's boxes and masks are then cropped to the photo before they are combined. `Letterbox` fills it."
    )
    kind: OutputKind | None = optional(
        "For an output, its meaning. Without it, `combination.predictions` applies, with classes on the last axis."
    )
    predictions: Predictions | None = optional(
        "With `kind`: whether the models return Logits or Probabilities, or Values for label masks. "
        "Default: `combination.predictions`."
    )
    axis: int | None = optional(
        "The position in `shape` of the classes, the quantiles, or the mean and variance. "
        "Default: 0 for Segmentation, otherwise the last.",
        ge=-MAX_DIMENSIONS,
        lt=MAX_DIMENSIONS,
    )
    of: TensorName | None = optional(
        "For Label and Uncertainty, the output from which it is derived. For Variance, the output with the mean."
    )
    threshold: float | None = optional(
        "For the Label of a binary or multi-label output, the probability above which it is positive. Default: 0.5.",
        gt=0,
        lt=1,
    )
    spread: Spread | None = optional("For Variance and MeanVariance, the encoding of the variance. Default: Variance.")
    quantiles: tuple[Annotated[float, Field(gt=0, lt=1)], ...] | None = optional(
        "For Quantiles, the level of each entry along `axis`. With the rule Concatenate, the one level of each member, "
        "in their order; the entries are then the weighted means of the distinct levels, in ascending order.",
        min_length=1,
        max_length=1024,
    )
    link: Link | None = optional(
        "For Regression and Quantiles, a function that is applied after the combination. Exp, Expm1 and Exp10 undo "
        "the `log`, `log1p` and `log10` of a target."
    )
    detection: Detection | None = optional("For Detection, how the members' outputs are decoded.")
    temperature: float | None = optional(
        "For MultiClass and Binary, temperature scaling of the combined probabilities: softmax(log(p) / temperature).",
        gt=0,
        allow_inf_nan=False,
    )
    offsets: tuple[Annotated[float, Field(allow_inf_nan=False)], ...] | None = optional(
        "For Regression, a number that is added to each combined element, such as a conformal correction.",
        min_length=1,
        max_length=1024,
    )
    stack: Stack | None = optional(
        "For an input, the predictions of members that fill it. Clients do not send it. Such inputs come last, one "
        "for each `level` of the members but the highest."
    )

    @model_validator(mode="after")
    def _check_fields(self) -> Self:
        if 0 in self.shape:
            raise ValueError("a dimension is 0; expected a positive size, or -1 for variable")
        if self.max_bytes is not None and not self.text:
            raise ValueError(f"`maxBytes` is for text, and `datatype` is {self.datatype}; remove one of them")
        for example in self.examples:
            self._check_example(example)
        if self.is_unpadded and set(self.column_types or ()) != {ColumnType.TEXT}:
            raise ValueError(f"`columnTypes`: with `maxBytes` above {MAX_PADDED_TEXT_BYTES}, Text needs its own input")
        self._check_positions()
        typed_texts = set(self.columns or ()) if self.text and self.column_types else set()
        for name in self.literal_values or ():
            if name not in typed_texts:
                raise ValueError(
                    f"`literalValues`: got '{name[:40]}', expected a column of a BYTES input with `columnTypes`"
                )
        return self

    def _check_positions(self) -> None:
        if self.positions is not None and len(self.positions) != len(self.columns or (self.name,)):
            raise ValueError(f"`positions`: got {len(self.positions)}, expected one for each of the `columns`")

    def _check_example(self, example: str) -> None:
        if self.text:
            if len(example.encode()) > self.itemsize:
                raise ValueError(f"`examples`: one is longer than `maxBytes`, {self.itemsize}")
            return
        parse = float if self.datatype.fractions else int
        try:
            parse(example or "nan")
        except ValueError:
            raise ValueError(f"`examples`: got '{example[:40]}', expected a value of {self.datatype}") from None

    def select_columns(self, positions: Sequence[int]) -> Self:
        """Return the input with only these of its `columns`, and with their types and examples."""
        assert self.columns is not None
        width = len(self.columns)
        row_count = math.ceil(len(self.examples) / width)
        examples = self.texts(row_count * width)
        columns = tuple(self.columns[i] for i in positions)
        literal_values = {name: words for name, words in (self.literal_values or {}).items() if name in columns}
        fields = {
            "shape": (*self.shape[:-1], len(positions)),
            "columns": columns,
            "positions": None,
            "literal_values": literal_values or None,
            "column_types": self.column_types and tuple(self.column_types[i] for i in positions),
            "examples": tuple(examples[row * width + i] for row in range(row_count) for i in positions),
        }
        return self.model_copy(update=fields)

    @property
    def labels(self) -> bool:
        """Whether the tensor holds class labels, which cannot be averaged; 8- and 16-bit vectors may be scores."""
        if self.kind is not None:
            is_mask = not self.datatype.fractions or self.predictions is Predictions.VALUES
            return self.kind is OutputKind.LABEL or (self.kind is OutputKind.SEGMENTATION and is_mask)
        if self.datatype.fractions:
            return False
        is_label_type = self.datatype.itemsize >= 4 or self.datatype is Datatype.BOOL or self.shape in ((), (1,))
        return is_label_type or self.text

    @property
    def text(self) -> bool:
        """Whether the elements are strings."""
        return self.datatype is Datatype.BYTES

    @property
    def scores(self) -> bool:
        """Whether the tensor may hold a distribution over classes along its last axis."""
        if self.kind is not None:
            return not self.has_sigmoid and self.class_axis == len(self.shape) - 1
        return self.datatype.fractions and self.shape[-1:] not in ((), (1,))

    @property
    def axis_index(self) -> int:
        """The non-negative position of `axis` in `shape`, with its default applied."""
        default = 0 if self.kind is OutputKind.SEGMENTATION else -1
        return (default if self.axis is None else self.axis) % max(1, len(self.shape))

    @property
    def has_probabilities(self) -> bool:
        """Whether `kind` declares class probabilities."""
        return self.kind in CLASSIFYING_KINDS and not self.labels

    @property
    def class_axis(self) -> int | None:
        """The position of the classes in `shape`; None unless `kind` declares probabilities along an axis."""
        return self.axis_index if self.has_probabilities and self.shape else None

    @property
    def has_sigmoid(self) -> bool:
        """Whether each element is the probability of its own yes-or-no question."""
        if not self.has_probabilities:
            return False
        return self.kind is OutputKind.MULTI_LABEL or not self.shape or self.shape[self.axis_index] == 1

    @property
    def is_binary(self) -> bool:
        """Whether a row holds the probability of a positive class, alone or after that of the negative one."""
        has_two_classes = self.kind is OutputKind.MULTI_CLASS and self.shape == (2,)
        return self.has_probabilities and len(self.shape) <= 1 and (self.kind is OutputKind.BINARY or has_two_classes)

    def handed_over(self, default: Predictions) -> Predictions:
        """Return the form in which members hand over declared probabilities; `default` is the ensemble's form."""
        is_classifier = self.kind is OutputKind.MULTI_CLASS and self.scores
        keeps_logits = is_classifier and (self.predictions or default) is Predictions.LOGITS
        return Predictions.LOGITS if keeps_logits else Predictions.PROBABILITIES

    @property
    def is_derived(self) -> bool:
        """Whether the output is computed from the output `of`, and not read from the models."""
        return self.kind in (OutputKind.LABEL, OutputKind.UNCERTAINTY)

    @property
    def is_calibrated(self) -> bool:
        """Whether `temperature` or `offsets` change the output after the combination."""
        return self.temperature is not None or self.offsets is not None

    def texts(self, count: int) -> list[str]:
        """Return `count` example texts."""
        return list(islice(cycle(self.examples or ("some text",)), count))

    @property
    def fixed(self) -> bool:
        """Whether no dimension is variable."""
        return -1 not in self.shape

    @property
    def itemsize(self) -> int:
        """Bytes per element in memory; strings are padded to the maximum length."""
        return (self.max_bytes or TEXT_BYTES) if self.text else self.datatype.itemsize

    @property
    def is_unpadded(self) -> bool:
        """Whether the texts may be so long that they are held as `bytes` objects. Only an item can have such texts."""
        has_long_texts = self.max_bytes is not None and self.max_bytes > MAX_PADDED_TEXT_BYTES
        return has_long_texts and ColumnType.TEXT in (self.column_types or ())

    @property
    def numpy(self) -> str:
        """The numpy type string of one element in memory."""
        if self.is_unpadded:
            return "O"
        return f"S{self.itemsize}" if self.text else self.datatype.numpy

    @property
    def row_bytes(self) -> int:
        """The maximum size of one row in bytes."""
        size = self.itemsize
        for dim in self.shape:
            size *= self.max_length if dim == -1 else dim
        return size


def with_short_labels(outputs: tuple[TensorSpec, ...]) -> tuple[TensorSpec, ...]:
    """Return the outputs with `LABEL_BYTES` as the default `maxBytes` of text outputs."""
    return tuple(
        spec.model_copy(update={"max_bytes": LABEL_BYTES}) if spec.text and spec.max_bytes is None else spec
        for spec in outputs
    )


class Partition(Schema):
    """Operator-level partitioning of a recurrent ONNX model over two devices."""

    objective: PartitionObjective = Field(
        description="Minimize batch Latency, or Memory on the scarce device subject to `latencyMs`."
    )
    latency_ms: float | None = Field(None, gt=0, le=3_600_000, description="Batch latency limit; required by Memory.")

    @model_validator(mode="after")
    def _check_latency_bound(self) -> Self:
        if self.objective is PartitionObjective.MEMORY and self.latency_ms is None:
            raise ValueError("`latencyMs` is required by objective Memory")
        return self


_EngineName = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_.*-]+$", max_length=128)]


class Engines(Schema):
    """Overrides the automatic selection of the engines that execute a member."""

    pin: tuple[_EngineName, ...] | None = optional(
        "Engines to use without timing them, such as torch.cpu.onnxruntime. Other engines of the same kind are not "
        "tried. A pinned engine is still verified, and demoted if it fails.",
        min_length=1,
        max_length=8,
    )
    disable: tuple[_EngineName, ...] | None = optional(
        "Engines that are never used. `*` matches any text: `*.cuda-graph` disables CUDA graphs, and `*` all engines.",
        min_length=1,
        max_length=32,
    )


class Member(Schema):
    """One model of the ensemble."""

    name: Name = Field(description="Unique within the ensemble.")
    model: ModelSource
    weight: float = Field(1.0, ge=0, allow_inf_nan=False, description="Weight in weighted rules and votes.")
    level: int | None = optional(
        "The stack level. A member of level L runs after those below it, and also receives the first L - 1 inputs "
        "with `stack`. Default: 1.",
        ge=1,
        le=16,
    )
    precision: Precision = Field(
        Precision.FP32,
        description=(
            "Compute precision; FP32 allows TF32 on a GPU, and FP32Strict does not. INT8 needs `calibration`. For a "
            "saved program's own module, FP32 means the program's precision, and TF32 allows that in all products."
        ),
    )
    calibration: Annotated[str, StringConstraints(min_length=1, max_length=MAX_CALIBRATION_LENGTH)] | None = optional(
        "For INT8, the activation ranges of an ONNX model, which `ensemblectl optimize --write` finds."
    )
    shadow: bool = Field(
        False,
        description="Run on every request and compare with the response, without contributing to it or delaying it.",
    )
    partition: Partition | None = Field(None, description="Allow a cell of this member to span two devices.")
    inputs: dict[TensorName, ModelTensorName] = Field(
        {},
        max_length=64,
        description="Maps ensemble input names to the model's input names where they differ.",
    )
    outputs: dict[TensorName, ModelOutputRef] = Field(
        {},
        max_length=64,
        description="Maps ensemble output names to the model's output names or zero-based indices.",
    )
    returns: tuple[TensorName, ...] | None = optional(
        "With the rule Transform, the outputs that this member has. Its values of the others are 0. Default: all.",
        min_length=1,
        max_length=64,
    )
    predictions: Predictions | None = Field(
        None, description="Whether this member returns Logits or Probabilities, if it differs from the others."
    )
    classes: Classes = Field(
        (), description="The member's class order, if it differs; a missing class gets probability 0."
    )
    rows_interact: bool = Field(
        False, description="Allow batching even if a row's output depends on other rows in the batch."
    )
    columns: Classes | None = optional(
        "The columns that the model takes, in its order. An input without `columns` is listed by its name. "
        "Default: all.",
        min_length=1,
    )
    categories: dict[str, _Categories] | None = optional(
        "By column, the categories of its pandas `category` dtype in training, in order. The model receives the column "
        "with this dtype, so any other value is null. `init` lists them where a model needs them.",
        min_length=1,
        max_length=4096,
    )
    detection: Detection | None = optional("This member's detection settings, which replace the output's.")
    dropout: bool | None = optional("Keep a torch model's dropout on (MC dropout). By default it is switched off.")
    engines: Engines | None = optional("Pins or disables engines, in serving and in profiling.")
    prepare: ModelSource | None = Field(
        None,
        description=(
            "A preprocessing step that runs before the model on the same device: an ONNX graph (e.g. to resize and "
            "normalize images), a tokenizer or a Python class. Both files must be pinned by `sha256`."
        ),
    )

    @property
    def sources(self) -> tuple[ModelSource, ...]:
        """The member's files, model first."""
        return (self.model,) if self.prepare is None else (self.model, self.prepare)

    def select_outputs(self, outputs: Sequence[TensorSpec]) -> tuple[TensorSpec, ...]:
        """Return those of the ensemble's outputs that the member has."""
        return tuple(spec for spec in outputs if self.returns is None or spec.name in self.returns)

    @property
    def engine_pins(self) -> tuple[str, ...]:
        """The patterns of `engines.pin`, with the current names of their engines."""
        pins = (self.engines and self.engines.pin) or ()
        return tuple(map(migrate_engine_pattern, pins))

    def is_engine_pinned(self, name: str) -> bool:
        """Return whether `engines.pin` names an engine."""
        return any(fnmatchcase(name, pattern) for pattern in self.engine_pins)

    def allows_engine(self, name: str) -> bool:
        """Return whether an engine, named ``<framework>.<kind>.<name>``, may be tried."""
        if self.engines is None:
            return True
        kind = name.rpartition(".")[0]
        has_rival = any(fnmatchcase(kind, pattern.rpartition(".")[0]) for pattern in self.engine_pins)
        is_disabled = any(fnmatchcase(name, pattern) for pattern in self.engines.disable or ())
        return not is_disabled and (self.is_engine_pinned(name) or not has_rival)

    @property
    def can_fuse(self) -> bool:
        """Whether the member's settings allow it to run in a fused group."""
        # Earlier runtimes reject a group with `columns`, and none of them serves a member with `returns`.
        has_fusable_inputs = self.columns is None or self.returns is not None
        return has_fusable_inputs and not self.dropout and self.calibration is None

    @property
    def fusion_key(self) -> tuple[object, ...]:
        """The settings that all members of a fused group must share."""
        tensors = (self.prepare and self.prepare.identity, self.level or 1, self.columns, self.returns)
        return self.model.format, self.precision, self.engines, *tensors

    @property
    def can_share_layers(self) -> bool:
        """Whether the member's format and settings allow it to run as a part of a merged ONNX graph."""
        has_graph = self.model.format in (ModelFormat.ONNX, ModelFormat.TORCH_SCRIPT, ModelFormat.TORCH_EXPORT)
        return has_graph and not self.dropout and self.calibration is None and self.detection is None

    @property
    def sharing_key(self) -> tuple[object, ...]:
        """The settings that members must have in common to share layers. Unlike in `fusion_key`, outputs may differ."""
        inputs = self.prepare and self.prepare.identity, self.level or 1, self.columns
        return self.model.format, self.precision, self.engines, *inputs

    @property
    def can_quantize(self) -> bool:
        """Whether the member's format and settings allow INT8."""
        return format_info(self.model.format).supports_int8 and self.partition is None

    @property
    def digest(self) -> str | None:
        """The key of the member's profiles; None if the model is not pinned.

        It is the model's digest, or a hash that also covers the other factors of its cost: the `prepare` file,
        `className`, `rowsInteract`, `engines`, `calibration` and the truncation length.
        """
        independent_rows = self.partition is not None or not self.rows_interact
        others = list(filter(None, (*(source.class_name for source in self.sources), self.calibration)))
        if self.model.sha256 is None or (not (self.prepare or self.engines or others) and independent_rows):
            return self.model.sha256
        parts = [*(source.sha256 for source in reversed(self.sources)), *([] if independent_rows else ["rowsInteract"])]
        parts += self._list_truncation_parts()
        if self.engines is not None:
            parts += ["pin", *sorted(self.engines.pin or ()), "disable", *sorted(self.engines.disable or ())]
        return hashlib.sha256(" ".join(map(str, [*parts, *others])).encode()).hexdigest()

    def _list_truncation_parts(self) -> list[str]:
        truncation = self.prepare.truncation if self.prepare else None
        if truncation is None or truncation.max_length is None:
            return []
        return ["truncation", str(truncation.max_length)]

    @model_validator(mode="after")
    def _check_prepare(self) -> Self:
        if self.prepare is None:
            return self
        if not format_info(self.prepare.format).can_preprocess:
            raise ValueError(f"`prepare.format`: got {self.prepare.format}, expected ONNX, Python or Tokenizer")
        if None in (self.model.sha256, self.prepare.sha256):
            raise ValueError("`prepare`: needs the digests of both files, `model.sha256` and `prepare.sha256`")
        if len({source.secret_name for source in self.sources} - {None}) > 1:
            raise ValueError(
                "`prepare.secretName`: expected the same as `model.secretName`; one Secret can hold the keys of both"
            )
        return self

    @model_validator(mode="after")
    def _check_calibration(self) -> Self:
        if (self.precision is Precision.INT8) is (self.calibration is None):
            raise ValueError("`calibration` is required by precision INT8 and by no other; use `ensemblectl optimize`")
        if self.calibration is not None and not format_info(self.model.format).supports_int8:
            raise ValueError("`precision`: INT8 requires an ONNX model")
        if self.calibration is not None and Calibration.decode(self.calibration).model != self.model.sha256:
            raise ValueError(
                "`calibration` belongs to another `model.sha256`; remove it and `precision`, and run "
                "`ensemblectl optimize --write` again"
            )
        return self

    @model_validator(mode="after")
    def _check_engines(self) -> Self:
        if self.engines is not None and self.model.sha256 is None:
            raise ValueError("`engines`: needs `model.sha256`, because the member's profiles are stored under both")
        return self
