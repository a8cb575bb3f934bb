"""Members whose inputs are prepared by an ONNX graph of their own, e.g. images that are resized and normalised."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from functools import partial
from pathlib import Path

import numpy as np

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import classify_error, is_out_of_memory, summarize_error
from ensemble_runtime.backends.registry import read_signature
from ensemble_runtime.backends.tokenizer import MAX_BATCH_TOKENS, Tokenizer, find_text_input, token_specs
from ensemble_runtime.config import Datatype, Device, Member, ModelFormat, Precision, TensorSpec
from ensemble_runtime.config.model_description import TensorSignature
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.members.preprocess_cache import PreprocessCache
from ensemble_runtime.members.validation import find_max_length

Specs = tuple[TensorSpec, ...]
LoadFile = Callable[[Member, Path, Specs, Specs, Device], Model]


class PreprocessedModel:
    """A graph and the model that takes what it puts out."""

    def __init__(self, graph: Model, model: Model, given: Specs, taken: Sequence[int], passed: Sequence[int]) -> None:
        """Join them.

        Args:
            graph: Prepares.
            model: Takes the graph's outputs, then the inputs that are passed on.
            given: These.
            taken: Places of the manifest's inputs that the graph takes.
            passed: Places of those that the model gets as they are.
        """
        self.model, self.given = model, given
        self._graph, self._taken, self._passed = graph, taken, passed
        self._prepare: Callable[[Sequence[Array]], list[Array]] = graph.predict

    def share(self, rows: PreprocessCache) -> None:
        """Take what other members have prepared, and leave them what this one does."""
        if rows.hold(self.given[: len(self.given) - len(self._passed)]):
            self._prepare = partial(rows.prepared, compute=self._graph.predict)

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        prepared = self._prepare([inputs[place] for place in self._taken])
        return self.model.predict([*prepared, *(inputs[place] for place in self._passed)])

    def before(self, model: Model) -> PreprocessedModel:
        """The same graph before another model."""
        found = copy(self)
        found.model = model
        return found


def load_with_graph(
    member: Member, files: tuple[Path, Path], inputs: Specs, outputs: Specs, device: Device, load: LoadFile
) -> PreprocessedModel:
    """Load a member behind the graph that prepares its inputs.

    Args:
        member: One with `prepare`.
        files: Its model's, and the graph's.
        inputs: The manifest's; those that the graph does not take go to the model as they are.
        outputs: The manifest's.
        device: Where both compute.
        load: Loads one file.

    Raises:
        ModelInvalidError: One of them cannot be loaded, or they do not fit together.
    """
    assert member.prepare is not None
    path, graph_path = files
    try:
        signature = read_signature(graph_path, ModelFormat.ONNX)
        taken = _graph_input_indices([str(tensor.name) for tensor in signature.inputs], inputs)
        longest = max((spec.max_length for spec in inputs if not spec.fixed), default=1)
        prepared = tuple(_graph_output_spec(tensor, longest) for tensor in signature.outputs or ())
        half = Datatype.FP16 in {tensor.datatype for tensor in (*signature.inputs, *(signature.outputs or ()))}
        full = Precision.FP32_STRICT if member.precision is Precision.FP32_STRICT else Precision.FP32
        preparing = Member(name=member.name, model=member.prepare, precision=Precision.FP16 if half else full)
        graph = load(preparing, graph_path, tuple(inputs[place] for place in taken), prepared, device)
    except ModelInvalidError as error:
        raise ModelInvalidError(f"`prepare`: {error}") from error
    model, specs, passed = _load_downstream_model(member, path, (prepared, taken), inputs, outputs, device, load)
    return PreprocessedModel(graph, model, specs, taken, passed)


def _load_downstream_model(
    member: Member,
    path: Path,
    puts_out: tuple[Specs, Sequence[int]],
    inputs: Specs,
    outputs: Specs,
    device: Device,
    load: LoadFile,
) -> tuple[Model, Specs, list[int]]:
    """Load a model behind what prepares some of its inputs.

    Args:
        member: Whose it is.
        path: Its file.
        puts_out: What is prepared, and the places of the manifest's inputs that it comes of.
        inputs: The manifest's.
        outputs: The manifest's.
        device: Where it computes.
        load: Loads one file.

    Returns:
        The model, what it takes, and the places of those inputs that are passed on to it.

    Raises:
        ModelInvalidError: They do not fit together.
    """
    prepared, taken = puts_out
    named = {spec.name for spec in prepared}
    passed = [i for i, spec in enumerate(inputs) if i not in taken and spec.name not in named]
    specs = (*prepared, *(inputs[place] for place in passed))
    try:
        model = load(member, path, specs, outputs, device)
    except ModelInvalidError as error:
        given = ", ".join(f"'{spec.name}' {spec.datatype} {list(spec.shape)}" for spec in prepared)
        raise ModelInvalidError(f"behind `prepare`, which puts out {given}: {error}") from error
    return model, specs, passed


def _graph_input_indices(names: Sequence[str], inputs: Specs) -> list[int]:
    """Places of the manifest's inputs that the graph takes: by name, or all where no name is one of the other side."""
    ours = [spec.name for spec in inputs]
    if set(names) <= set(ours):
        return [place for place, name in enumerate(ours) if name in names]
    if len(names) == len(ours) and not set(names) & set(ours):
        return list(range(len(ours)))
    raise ModelInvalidError(
        f"takes {', '.join(names)}; the manifest's inputs are {', '.join(ours)}: name the graph's inputs like those"
    )


def _graph_output_spec(tensor: TensorSignature, longest: int) -> TensorSpec:
    """An output of the graph, as the model's manifest would say it."""
    if tensor.datatype is None or not tensor.shape:
        raise ModelInvalidError(
            f"its output '{tensor.name}' has no type and shape in the file, or no batch axis; "
            "`onnx.shape_inference.infer_shapes` writes them"
        )
    # Not validated: a graph may call its outputs what no name on the wire may be.
    return TensorSpec.model_construct(
        name=str(tensor.name), datatype=tensor.datatype, shape=tensor.shape[1:], max_length=longest, rule=None
    )


# Language models that take text, behind their own tokenizers.


class TextModel(PreprocessedModel):
    """A tokenizer and the model that takes its tokens, of texts of about one length at a time."""

    def __init__(self, tokenizer: Tokenizer, model: Model, given: Specs, text: int, passed: Sequence[int]) -> None:
        """See `PreprocessedModel`; `text`: the place of the input that is read."""
        super().__init__(tokenizer, model, given, [text], passed)
        self._tokenizer, self._text = tokenizer, text

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        texts, others = inputs[self._text], [inputs[place] for place in self._passed]
        parts = self._tokenizer.parts(texts)
        if len(parts) == 1:
            return self.model.predict([*parts[0][1], *others])
        whole: list[Array] = []
        for rows, tokens in parts:
            answers = self.model.predict([*tokens, *(values[rows] for values in others)])
            whole = whole or [np.empty((len(texts), *answer.shape[1:]), answer.dtype) for answer in answers]
            for array, answer in zip(whole, answers, strict=True):
                array[rows] = answer
        return whole


def load_with_tokenizer(
    member: Member, files: tuple[Path, Path], inputs: Specs, outputs: Specs, device: Device, load: LoadFile
) -> TextModel:
    """Load a member behind its tokenizer, which cuts texts where the model takes no more of them.

    Args:
        member: One with `prepare`.
        files: Its model's, and the tokenizer's.
        inputs: The manifest's; all but the text go to the model as they are.
        outputs: The manifest's.
        device: Where the model computes.
        load: Loads one file.

    Raises:
        ModelInvalidError: One of them cannot be loaded, or they do not fit together.
        OutOfMemoryError: There is no room for long texts.
    """
    path, file = files
    signature = read_signature(path, member.model.format)
    try:
        place = find_text_input(inputs)
        tokens = token_specs(signature.inputs, member.inputs, inputs[place].max_length)
        tokenizer = Tokenizer(file, tokens, inputs[place].max_length)
    except ModelInvalidError as error:
        raise ModelInvalidError(f"`prepare`: {error}") from error
    if variable := [spec.name for spec in outputs if not spec.fixed]:
        raise ModelInvalidError(
            f"`prepare`: '{variable[0]}' has a length that follows the tokens of a text, which clients do not know; "
            "send tokens instead, or choose an output of fixed shape"
        )
    model, specs, passed = _load_downstream_model(member, path, (tokens, [place]), inputs, outputs, device, load)
    longest = _fit_truncation(tokenizer, model, specs, len(tokens))
    as_cut = tuple(spec.model_copy(update={"max_length": longest}) for spec in tokens)
    return TextModel(tokenizer, model, (*as_cut, *specs[len(tokens) :]), place, passed)


def _fit_truncation(tokenizer: Tokenizer, model: Model, specs: Sequence[TensorSpec], tokens: int) -> int:
    """Have texts cut where a model takes no more, which is found by trying; returns so many tokens.

    As many of the longest as are ever computed together are computed once, so that the memory that they take is known
    before the first client sends them.
    """
    tried = _RealTokensModel(tokenizer, model, tokens)
    longest = find_max_length(tried, specs)
    assert longest is not None, "tokens have a variable length"
    tokenizer.cut(longest)
    rows = max(1, MAX_BATCH_TOKENS // longest)
    try:
        tried.predict(
            [np.zeros((rows, *(longest if size == -1 else size for size in x.shape)), x.numpy) for x in specs]
        )
    except Exception as error:
        if is_out_of_memory(error):
            raise classify_error(
                error, f"no room for {rows} texts of {longest} tokens: {summarize_error(error)}"
            ) from error
    return longest


class _RealTokensModel:
    """A model whose rows of tokens are those of a text, however they were made up.

    Models count positions only of tokens that do not fill up, and a made-up number may be one that does.
    """

    def __init__(self, tokenizer: Tokenizer, model: Model, tensors: int) -> None:
        self._tokenizer, self._model, self._tensors = tokenizer, model, tensors

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        rows, length = inputs[0].shape
        self._tokenizer.cut(length)
        texts = np.array([b"the of and to in " * length] * rows)
        return self._model.predict([*self._tokenizer.predict([texts]), *inputs[self._tensors :]])
