"""Language models that take text, behind their own tokenizers."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.config import Device, Member, TensorSpec
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.members.checks import classify_error, is_out_of_memory, summarize_error
from ensemble_runtime.members.length_limit import find_max_length
from ensemble_runtime.members.model import Array, Model
from ensemble_runtime.members.prepared_model import LoadFile, PreprocessedModel, Specs, _load_downstream_model
from ensemble_runtime.members.signature import read_signature
from ensemble_runtime.members.tokenizer import MAX_BATCH_TOKENS, Tokenizer, find_text_input, token_specs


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
