"""The steps before a model: column selection, and `prepare`, which is an ONNX graph, a Python class or a tokenizer.

A GPU may resize or round differently from a CPU, so a graph that runs there is first compared with itself on a CPU.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Self

import numpy as np

from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.checks.tolerances import TF32, get_tolerance
from ensemble_runtime.config import Datatype, Device, DeviceKind, Member, ModelFormat, Precision, TensorSpec
from ensemble_runtime.config.combining.stacking import level_inputs
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.model_description import TensorSignature
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array, Model, default_cpu_device
from ensemble_runtime.models.backends.checks import (
    classify_error,
    find_working_length,
    is_out_of_memory,
    random_rows,
    summarize_error,
)
from ensemble_runtime.models.backends.registry import read_signature
from ensemble_runtime.models.backends.tokenizer import (
    CPU_BUCKETS,
    GPU_BUCKETS,
    Tokenizer,
    find_text_input,
    find_truncation_length,
    token_specs,
)
from ensemble_runtime.models.engines.autotune import varied_rows
from ensemble_runtime.models.members.narrow_images import is_center_crop_graph, trim_narrow_images
from ensemble_runtime.models.members.preprocess_cache import PreprocessCache
from ensemble_runtime.models.members.validation import find_max_length

logger = logging.getLogger(__name__)

Specs = tuple[TensorSpec, ...]
LoadFile = Callable[[Member, Path, Specs, Specs, Device], Model]

_TEXTS = (
    "A wonderful, moving film, and I loved every minute of it. ",
    "What a terrible, boring waste of time and money. I hate it! ",
    "The central bank raised interest rates, and shares fell by 3%. ",
    "The team won the final with a goal in the last minute. ",
    "Please reset my password, because I cannot log in to my account. ",
    "Researchers found a protein that slows the growth of tumors. ",
    "Click here now to claim your free prize, you lucky winner! ",
    "I am afraid, sad and very angry about what happened yesterday. ",
)
"""Texts that differ in sentiment and topic, so that most models return distinct outputs for them."""
_ROWS = 2
_SHORT_LENGTH = 32
_LONG_LENGTH = 700
"""Larger than the inputs of common image models, so that a resize has to shrink the image."""


class ColumnSelection:
    """The inputs and columns that a member takes, according to its `level` and `columns`."""

    def __init__(self, member: Member, inputs: Specs) -> None:
        self.specs = level_inputs(inputs, member.level)
        """The inputs as the member's model receives them."""
        self._parts: list[tuple[int, list[int] | None]] = []
        if member.columns is None:
            if len(self.specs) < len(inputs):
                self._parts = [(index, None) for index in range(len(self.specs))]
            return
        specs = []
        for index, spec in enumerate(inputs):
            position = {name: i for i, name in enumerate(spec.columns or ())}
            if names := tuple(name for name in member.columns if name in position):
                positions = [position[name] for name in names]
                specs.append(spec.select_columns(positions))
                self._parts.append((index, positions))
            elif spec.name in member.columns:
                specs.append(spec)
                self._parts.append((index, None))
        self.specs = tuple(specs)

    def wrap(self, model: Model) -> Model:
        """Return a model that takes all inputs of the manifest."""
        return ColumnsModel(model, self._parts, self.specs) if self._parts else model


@dataclass(frozen=True)
class ColumnsModel:
    """Passes some of the manifest's inputs and columns to a model."""

    model: Model
    parts: Sequence[tuple[int, list[int] | None]]
    """Each selected input, with its selected columns or None for all."""
    given: Specs
    """The specs of the model's inputs."""

    @property
    def whole_inputs(self) -> list[int] | None:
        """The indices of the selected inputs, or None if the model takes only some columns of one."""
        is_whole = all(columns is None for _, columns in self.parts)
        return [index for index, _ in self.parts] if is_whole else None

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        return self.model.predict([inputs[i] if own is None else inputs[i].take(own, -1) for i, own in self.parts])


class PreprocessedModel:
    """A preprocessing step followed by the model that consumes its outputs."""

    def __init__(self, graph: Model, model: Model, given: Specs, taken: Sequence[int], passed: Sequence[int]) -> None:
        """Chain the two models.

        Args:
            graph: The preprocessing step.
            model: Receives the step's outputs, then the pass-through inputs.
            given: The specs of the model's inputs.
            taken: Indices of the manifest inputs that the step consumes.
            passed: Indices of the manifest inputs that pass through to the model.
        """
        self.model, self.given = model, given
        self.step, self.taken, self.passed = graph, taken, passed
        self.crops_center = False
        """Whether the step keeps only the center of an image; see `members.narrow_images`."""
        self._prepare: Callable[[Sequence[Array]], list[Array]] = graph.predict

    def select_step_inputs(self, inputs: Sequence[Array]) -> list[Array]:
        """Return what the step needs of the manifest's inputs."""
        selected = [inputs[index] for index in self.taken]
        return [trim_narrow_images(images) for images in selected] if self.crops_center else selected

    def use_cache(self, rows: PreprocessCache) -> None:
        """Share preprocessed rows with other members through a cache, if that pays off for these shapes."""
        if rows.allocate(self.given[: len(self.given) - len(self.passed)]):
            self._prepare = partial(rows.get_or_compute, compute=self.step.predict)

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        prepared = self._prepare(self.select_step_inputs(inputs))
        return self.model.predict([*prepared, *(inputs[index] for index in self.passed)])

    def before(self, model: Model) -> Self:
        """Return a copy with the same preprocessing and another model."""
        found = copy(self)
        found.model = model
        return found


def load_with_graph(
    member: Member, files: tuple[Path, Path], inputs: Specs, outputs: Specs, device: Device, load: LoadFile
) -> PreprocessedModel:
    """Load a member together with its preprocessing graph. `files` are the model's and the graph's.

    The inputs that the graph does not consume pass through to the model.

    Raises:
        ModelInvalidError: A file cannot be loaded, or the graph's outputs do not fit the model.
    """
    assert member.prepare is not None
    path, graph_path = files
    try:
        signature = read_signature(graph_path, member.prepare.format, member.prepare)
        taken = _graph_input_indices([str(tensor.name) for tensor in signature.inputs], inputs)
        longest = max((spec.max_length for spec in inputs if not spec.fixed), default=1)
        prepared = tuple(_graph_output_spec(tensor, longest) for tensor in signature.outputs or ())
        half = Datatype.FP16 in {tensor.datatype for tensor in (*signature.inputs, *(signature.outputs or ()))}
        full = Precision.FP32_STRICT if member.precision is Precision.FP32_STRICT else Precision.FP32
        step_member = Member(name=member.name, model=member.prepare, precision=Precision.FP16 if half else full)
        graph = _load_step(step_member, graph_path, tuple(inputs[index] for index in taken), prepared, device, load)
    except ModelInvalidError as error:
        raise ModelInvalidError(f"`prepare`: {error}") from error
    model, specs, passed = _load_downstream_model(
        lambda x: load(member, path, x, outputs, device), prepared, taken, inputs
    )
    chain = PreprocessedModel(graph, model, specs, taken, passed)
    takes_any_size = [inputs[index].shape for index in taken] == [(-1, -1, 3)]
    if takes_any_size and member.prepare.format == ModelFormat.ONNX:
        chain.crops_center = is_center_crop_graph(graph_path)
    return chain


def _load_step(step: Member, path: Path, inputs: Specs, outputs: Specs, device: Device, load: LoadFile) -> Model:
    """Load a preprocessing step. A graph that computes differently on a GPU runs on a CPU instead."""
    on_device = load(step, path, inputs, outputs, device)
    if device.kind is not DeviceKind.GPU or format_info(step.model.format).gpu_framework is None:
        return on_device
    try:
        on_cpu = load(step, path, inputs, outputs, default_cpu_device())
    except ModelInvalidError as error:  # some operators exist only for GPUs
        logger.warning("member '%s': `prepare` cannot be compared with a CPU: %s", step.name, error)
        return on_device
    difference = find_step_difference(on_device, on_cpu, inputs)
    if difference <= get_tolerance(step.precision, device.kind).relative:
        return on_device
    logger.error(
        "member '%s': `prepare` runs on the CPU, because its outputs on %s differ by %.0f%%",
        *(step.name, device.name, 100 * min(difference, 1)),
    )
    return CpuStep(on_cpu)


def _load_downstream_model(
    load: Callable[[Specs], Model], prepared: Specs, taken: Sequence[int], inputs: Specs
) -> tuple[Model, Specs, list[int]]:
    """Load the model that follows a step, which turns the inputs at the indices `taken` into `prepared`.

    Returns:
        The model, its input specs, and the indices of the pass-through inputs.

    Raises:
        ModelInvalidError: The step's outputs do not fit the model.
    """
    named = {spec.name for spec in prepared}
    passed = [i for i, spec in enumerate(inputs) if i not in taken and spec.name not in named]
    specs = (*prepared, *(inputs[index] for index in passed))
    try:
        model = load(specs)
    except ModelInvalidError as error:
        given = ", ".join(f"'{spec.name}' {spec.datatype} {list(spec.shape)}" for spec in prepared)
        raise ModelInvalidError(f"after `prepare`, which returns {given}: {error}") from error
    return model, specs, passed


def _graph_input_indices(names: Sequence[str], inputs: Specs) -> list[int]:
    """Return the indices of the manifest inputs that the graph consumes: by name, or all if no names match."""
    manifest_names = [spec.name for spec in inputs]
    if set(names) <= set(manifest_names):
        return [index for index, name in enumerate(manifest_names) if name in names]
    if len(names) == len(manifest_names) and not set(names) & set(manifest_names):
        return list(range(len(manifest_names)))
    # For members of several sizes, `init` names the inputs like image_224x224, and the graphs' own input is `image`.
    sized = [index for index, name in enumerate(manifest_names) if re.fullmatch(r"image_\d+x\d+(_\d+)?", name)]
    if list(names) == ["image"] and len(sized) == 1:
        return sized
    raise ModelInvalidError(
        f"the graph's inputs are {', '.join(names)}; the manifest's inputs are {', '.join(manifest_names)}: "
        "give the graph's inputs the same names"
    )


def _graph_output_spec(tensor: TensorSignature, longest: int) -> TensorSpec:
    """Convert a graph output to an input spec for the model."""
    if tensor.datatype is None or not tensor.shape:
        raise ModelInvalidError(
            f"its output '{tensor.name}' has no type and shape in the file, or no batch axis; "
            "`onnx.shape_inference.infer_shapes` writes them"
        )
    # Not validated: a graph may use names that are invalid on the wire.
    return TensorSpec.model_construct(
        name=str(tensor.name), datatype=tensor.datatype, shape=tensor.shape[1:], max_length=longest, rule=None
    )


class TextModel(PreprocessedModel):
    """A tokenizer and its language model, which runs on buckets of texts of similar length."""

    def __init__(self, tokenizer: Tokenizer, model: Model, given: Specs, text: int, passed: Sequence[int]) -> None:
        """See `PreprocessedModel`; `text` is the index of the text input."""
        super().__init__(tokenizer, model, given, [text], passed)
        self._tokenizer, self._text = tokenizer, text

    def pad_to_lengths(self, lengths: Sequence[int], tolerance: float) -> bool:
        """Pad texts to these ascending token counts if that leaves the outputs unchanged; return whether it does."""
        random = np.random.default_rng(0)
        others = [random_rows(spec, 1, 1, random) for spec in self.given[len(self.given) - len(self.passed) :]]
        results = []
        for padded in ((), lengths):
            self._tokenizer.lengths = padded
            tokens = self._tokenizer.predict([np.array([b"the end of it"])])
            results.append([output.copy() for output in self.model.predict([*tokens, *others])])
        if relative_difference(results[0], results[1], tolerance) > tolerance:
            self._tokenizer.lengths = ()
        return bool(self._tokenizer.lengths)

    def stop_padding(self) -> None:
        """Undo `pad_to_lengths`."""
        self._tokenizer.lengths = ()

    def make_token_rows(self, count: int, length: int, random: np.random.Generator) -> list[Array]:
        """Return inputs for `model`: real texts of `length` tokens, of which every third is shorter and padded."""
        first = int(random.integers(len(_TEXTS)))
        texts = []
        for row in range(count):
            repeats = 1 if row % 3 == 2 else length // 2 + 1  # each text has far more than two tokens
            texts.append((_TEXTS[(first + row) % len(_TEXTS)] * repeats).encode())
        self._tokenizer.set_truncation(length)
        try:
            tokens = self._tokenizer.predict([np.array(texts)])
        finally:
            self._tokenizer.set_truncation(self.given[0].max_length)
        others = [random_rows(spec, count, length, random) for spec in self.given[len(tokens) :]]
        return [*tokens, *others]

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        texts, others = inputs[self._text], [inputs[index] for index in self.passed]
        buckets = self._tokenizer.encode_buckets(texts)
        if len(buckets) == 1:
            return self.model.predict([*buckets[0][1], *others])
        merged: list[Array] = []
        for rows, tokens in buckets:
            results = self.model.predict([*tokens, *(values[rows] for values in others)])
            merged = merged or [np.empty((len(texts), *result.shape[1:]), result.dtype) for result in results]
            for array, result in zip(merged, results, strict=True):
                array[rows] = result
        return merged


def load_with_tokenizer(
    member: Member, files: tuple[Path, Path], inputs: Specs, outputs: Specs, device: Device, load: LoadFile
) -> TextModel:
    """Load a member together with its tokenizer, which truncates texts to the model's maximum length.

    `files` are the model's and the tokenizer's. All inputs but the text pass through to the model.

    Raises:
        ModelInvalidError: A file cannot be loaded, or the tokenizer does not fit the model.
        OutOfMemoryError: Long texts do not fit in memory.
    """
    path, file = files
    signature = read_signature(path, member.model.format, member.model)
    try:
        index = find_text_input(inputs)
        truncation = member.prepare.truncation if member.prepare else None
        max_length = find_truncation_length(inputs[index], truncation)
        tokens = token_specs(signature.inputs, member.inputs, max_length)
        limits = GPU_BUCKETS if device.kind is DeviceKind.GPU else CPU_BUCKETS
        tokenizer = Tokenizer(file, tokens, max_length, limits, truncation)
    except ModelInvalidError as error:
        raise ModelInvalidError(f"`prepare`: {error}") from error
    if variable := [spec.name for spec in outputs if not spec.fixed]:
        raise ModelInvalidError(
            f"`prepare`: '{variable[0]}' has a length that follows the tokens of a text, which clients do not know; "
            "send tokens instead, or choose an output of fixed shape"
        )
    model, specs, passed = _load_downstream_model(
        lambda x: load(member, path, x, outputs, device), tokens, [index], inputs
    )
    longest = _fit_truncation(tokenizer, model, specs, len(tokens))
    truncated = tuple(spec.model_copy(update={"max_length": longest}) for spec in tokens)
    return TextModel(tokenizer, model, (*truncated, *specs[len(tokens) :]), index, passed)


def _fit_truncation(tokenizer: Tokenizer, model: Model, specs: Sequence[TensorSpec], tokens: int) -> int:
    """Probe the model's maximum length, set it as the truncation length, and return it.

    The largest possible batch runs once, so that peak memory is reached before the first request.
    """
    probe = _RealTokensModel(tokenizer, model, tokens)
    longest = find_max_length(probe, specs)
    assert longest is not None, "tokens have a variable length"
    tokenizer.set_truncation(longest)
    rows = max(1, tokenizer.limits.tokens // longest)
    shapes = [(rows, *(longest if size == -1 else size for size in spec.shape)) for spec in specs]
    try:
        probe.predict([np.zeros(shape, spec.numpy) for shape, spec in zip(shapes, specs, strict=True)])
    except Exception as error:
        if is_out_of_memory(error):
            message = f"out of memory for {rows} texts of {longest} tokens: {summarize_error(error)}"
            raise classify_error(error, message) from error
    return longest


class _RealTokensModel:
    """Replaces synthetic token inputs with the tokens of a real text of the same length.

    Models do not count the positions of padding tokens, and a synthetic ID may be one.
    """

    def __init__(self, tokenizer: Tokenizer, model: Model, tensors: int) -> None:
        self._tokenizer, self._model, self._tensors = tokenizer, model, tensors

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        rows, length = inputs[0].shape
        self._tokenizer.set_truncation(length)
        texts = np.array([b"the of and to in " * length] * rows)
        return self._model.predict([*self._tokenizer.predict([texts]), *inputs[self._tensors :]])


class CpuStep:
    """A preprocessing step of a GPU member that runs on a CPU. It has no `framework`, so no engine compiles it."""

    def __init__(self, step: Model) -> None:
        self._step = step

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        return self._step.predict(inputs)


def find_step_difference(on_gpu: Model, on_cpu: Model, inputs: Sequence[TensorSpec]) -> float:
    """Return the largest difference between the outputs of two steps, relative to the largest value of a row.

    This is more sensitive than comparing the members' outputs, since a model may ignore much of a synthetic image.
    """
    random = np.random.default_rng(0)
    is_fixed = all(spec.fixed for spec in inputs)
    largest = 0.0
    for preferred in (_SHORT_LENGTH,) if is_fixed else (_SHORT_LENGTH, _LONG_LENGTH):
        length = find_working_length(on_cpu, inputs, preferred)
        batch = [varied_rows(spec, _ROWS, length, random) for spec in inputs]
        try:
            expected = _convert_to_floats(on_cpu.predict(batch))
            actual = _convert_to_floats(on_gpu.predict(batch))
        except Exception as error:  # the warm-up reports a step that fails
            if is_out_of_memory(error):
                raise
            continue
        # A dark pixel rounds as coarsely as a bright one, whatever the precision.
        largest = max(largest, relative_difference(expected, actual, TF32.relative))
    return largest


def _convert_to_floats(outputs: Sequence[Array]) -> list[Array]:
    """Pixels are integers, which may round differently and must not be compared as labels."""
    return [values.astype(np.float32) if values.dtype.kind in "iu" else values.copy() for values in outputs]
