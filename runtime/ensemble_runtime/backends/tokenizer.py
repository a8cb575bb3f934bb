"""Tokenizers of language models, from their ``tokenizer.json``: they make the numbers of tokens of texts."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.backends.base import Array, dtype_of
from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.config.model_description import TensorSignature
from ensemble_runtime.errors import ModelInvalidError

TOKEN_TENSORS = {"input_ids": "ids", "attention_mask": "attention_mask", "token_type_ids": "type_ids"}
"""What language models call the tensors that they take, by what the library calls them in an encoding."""
MAX_BATCH_TOKENS = 4096
"""Of one call of a model, unless a single row has more: it bounds the memory that long texts take."""
_MAX_PADDING_TOKENS = 512
"""So many tokens that only fill rows up are computed sooner than another call is made."""
_PAD_TOKENS = ("[PAD]", "<pad>", "<|endoftext|>")
"""Tokens that rows are filled up with, where the file does not tell."""


class Tokenizer:
    """Makes rows of tokens of texts, or of pairs of them; the rows of a batch are as long as its longest."""

    def __init__(self, path: Path, tensors: Sequence[TensorSpec], longest: int) -> None:
        """Open a file.

        Args:
            path: A ``tokenizer.json``. What it says of a length is left out: that is the model's.
            tensors: What to put out, named as in `TOKEN_TENSORS`.
            longest: Texts of more tokens are cut, each at its end, the longer one of a pair first.

        Raises:
            ModelInvalidError: It cannot be read, or the package is not installed.
        """
        os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")  # a process has the cores of its device, and no others
        try:
            import tokenizers
        except ImportError as error:
            raise ModelInvalidError("a tokenizer needs a package: pip install 'ensemblectl[tokenizers]'") from error
        try:
            self._tokenizer = tokenizers.Tokenizer.from_file(str(path))
        except Exception as error:  # the library raises no class of its own
            raise ModelInvalidError(f"cannot be read as a tokenizer.json: {summarize_error(error)}") from error
        padding = self._tokenizer.padding or {}
        known = (number for token in _PAD_TOKENS if (number := self._tokenizer.token_to_id(token)) is not None)
        fills = {"ids": padding.get("pad_id", next(known, 0)), "type_ids": padding.get("pad_type_id", 0)}
        self._fields = [(field := TOKEN_TENSORS[spec.name], dtype_of(spec), fills.get(field, 0)) for spec in tensors]
        self._from_the_left = padding.get("direction") == "left"
        self._tokenizer.no_padding()
        self.cut(longest)

    def cut(self, longest: int) -> None:
        """Cut texts at so many tokens, those counted that the tokenizer adds."""
        self._tokenizer.enable_truncation(longest)

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`: the texts of each row to whole numbers of shape (rows, length)."""
        return self._filled_up(self._read(inputs[0]))

    def parts(self, texts: Array) -> list[tuple[Sequence[int], list[Array]]]:
        """The same of rows that are computed together, with their places: those of about one length."""
        found = self._read(texts)
        return [
            (rows, self._filled_up([found[row] for row in rows])) for rows in bucket_by_length(list(map(len, found)))
        ]

    def _read(self, texts: Array) -> list[Any]:
        rows = np.char.decode(texts.reshape(len(texts), -1), "utf-8").tolist()
        found: list[Any] = self._tokenizer.encode_batch([tuple(row) if len(row) == 2 else row[0] for row in rows])
        return found

    def _filled_up(self, rows: Sequence[Any]) -> list[Array]:
        """Tensors as long as the longest row; an empty text may have no token at all, and models take no such rows."""
        length = max(1, *map(len, rows))
        arrays = [np.full((len(rows), length), fill, dtype) for _, dtype, fill in self._fields]
        for place, row in enumerate(rows):
            taken = slice(length - len(row), None) if self._from_the_left else slice(len(row))
            for array, (field, _, _) in zip(arrays, self._fields, strict=True):
                array[place, taken] = getattr(row, field)
        return arrays


def bucket_by_length(lengths: Sequence[int]) -> list[Sequence[int]]:
    """Places of rows that are worth computing together: a single long one would make all others as long.

    Args:
        lengths: Tokens of each row.
    """
    if len(lengths) * max(lengths) <= min(MAX_BATCH_TOKENS, sum(lengths) + _MAX_PADDING_TOKENS):
        return [range(len(lengths))]
    parts: list[Sequence[int]] = []
    part: list[int] = []
    tokens = 0
    for row in sorted(range(len(lengths)), key=lengths.__getitem__):
        whole = (len(part) + 1) * lengths[row]
        if part and (whole > MAX_BATCH_TOKENS or whole - tokens - lengths[row] > _MAX_PADDING_TOKENS):
            parts.append(part)
            part, tokens = [], 0
        part.append(row)
        tokens += lengths[row]
    return [*parts, part]


def token_specs(inputs: Sequence[TensorSignature], names: Mapping[str, str], longest: int) -> tuple[TensorSpec, ...]:
    """What a model takes of what a tokenizer can put out.

    Args:
        inputs: Of the model's file.
        names: The model's name of each tensor, where it has one of its own.
        longest: Most tokens of a row.

    Raises:
        ModelInvalidError: It takes no tokens.
    """
    theirs = {tensor.name: tensor for tensor in inputs}
    taken = {name: theirs[names.get(name, name)] for name in TOKEN_TENSORS if names.get(name, name) in theirs}
    if "input_ids" not in taken and len(inputs) == 1 and not (inputs[0].datatype or Datatype.INT64).fractions:
        taken = {"input_ids": inputs[0]}
    if "input_ids" not in taken:
        raise ModelInvalidError(
            f"a tokenizer puts out {', '.join(TOKEN_TENSORS)}; the model takes {', '.join(map(str, theirs))}: "
            "say in the member's `inputs` which is which, e.g. inputs: {input_ids: tokens}"
        )
    return tuple(
        TensorSpec(name=name, datatype=tensor.datatype or Datatype.INT64, shape=(-1,), max_length=longest)
        for name, tensor in taken.items()
    )


def find_text_input(inputs: Sequence[TensorSpec]) -> int:
    """The place of the manifest's input that a tokenizer reads.

    Raises:
        ModelInvalidError: There is none, there are several, or its rows are more than a text or a pair of them.
    """
    places = [place for place, spec in enumerate(inputs) if spec.text]
    if len(places) != 1 or inputs[places[0]].shape not in ((), (1,), (2,)):
        found = ", ".join(f"'{spec.name}' {spec.datatype} {list(spec.shape)}" for spec in inputs)
        raise ModelInvalidError(
            f"a tokenizer takes one input of BYTES, of shape [1], or [2] for pairs of texts; the manifest has {found}"
        )
    return places[0]
