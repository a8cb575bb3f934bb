"""Hugging Face tokenizers, loaded from ``tokenizer.json``, as the preprocessing step of language models."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ensemble_runtime.config import Datatype, Device, Member, TensorSpec, Truncation
from ensemble_runtime.config.model_description import Signature, TensorSignature
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array, Model, ModelBackend, dtype_of
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.util.installation import suggest_extras

logger = logging.getLogger(__name__)

TOKEN_TENSORS = {"input_ids": "ids", "attention_mask": "attention_mask", "token_type_ids": "type_ids"}
"""Maps a model's input name to the corresponding attribute of a `tokenizers.Encoding`."""
_MIN_PADDED_LENGTH = 16
_PAD_TOKENS = ("[PAD]", "<pad>", "<|endoftext|>")
"""Candidate padding tokens, for files that specify none."""


class BucketLimits(NamedTuple):
    """The limits of one model call on texts of similar length."""

    tokens: int
    """Tokens including padding, unless a single row is longer. This bounds the memory used by long texts."""
    padding: int
    """Up to this many padding tokens cost less than an additional model call."""


GPU_BUCKETS = BucketLimits(4096, 512)
CPU_BUCKETS = BucketLimits(512, 16)
"""On a CPU, a padding token costs as much as a real one, and a call costs only as much as a few tokens."""


class TokenizerBackend(ModelBackend):
    """Registers the `Tokenizer` format, which is valid only as a member's `prepare`, and rejects it as a model."""

    def read_signature(self, path: Path) -> Signature:
        """Raise `ModelInvalidError`: a tokenizer's outputs depend on the model that follows it."""
        raise ModelInvalidError("a tokenizer, not a model")

    def load(
        self,
        member: Member,
        path: Path,
        inputs: tuple[TensorSpec, ...],
        outputs: tuple[TensorSpec, ...],
        device: Device,
    ) -> Model:
        """Raise `ModelInvalidError`: `members.preprocess` loads a `Tokenizer` together with its model."""
        raise ModelInvalidError("a tokenizer is not a model; move it to a member's `prepare`")


class Tokenizer:
    """Tokenizes texts or text pairs, and pads each batch to its longest row."""

    def __init__(
        self,
        path: Path,
        tensors: Sequence[TensorSpec],
        longest: int,
        limits: BucketLimits,
        truncation: Truncation | None = None,
    ) -> None:
        """Load a tokenizer.

        Args:
            path: A ``tokenizer.json``. As in transformers, its truncation and padding lengths are ignored.
            tensors: The tensors to produce, named as in `TOKEN_TENSORS`.
            longest: Truncation length; see `find_truncation_length`. The longer text of a pair is truncated first.
            truncation: The member's settings. Without a side, the file's applies.

        Raises:
            ModelInvalidError: The file cannot be read, or the package is not installed.
        """
        os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")  # stay within the device's cores
        try:
            import tokenizers
        except ImportError as error:
            raise ModelInvalidError(f"a tokenizer needs a package: {suggest_extras('tokenizers')}") from error
        try:
            self._tokenizer = tokenizers.Tokenizer.from_file(str(path))
        except Exception as error:  # the library raises plain Exception
            raise ModelInvalidError(f"cannot be read as a tokenizer.json: {summarize_error(error)}") from error
        padding = self._tokenizer.padding or {}
        known = (number for token in _PAD_TOKENS if (number := self._tokenizer.token_to_id(token)) is not None)
        pad_values = {"ids": padding.get("pad_id", next(known, 0)), "type_ids": padding.get("pad_type_id", 0)}
        self._fields = [
            (field := TOKEN_TENSORS[spec.name], dtype_of(spec), pad_values.get(field, 0)) for spec in tensors
        ]
        self._pad_left = padding.get("direction") == "left"
        self.limits = limits
        self.lengths: Sequence[int] = ()
        """If set, rows are padded to the next of these ascending token counts."""
        self._tokenizer.no_padding()

        truncation = truncation or Truncation()
        saved = self._tokenizer.truncation or {"direction": "right", "max_length": longest}
        self._side = truncation.side.value.lower() if truncation.side else saved["direction"]
        if truncation.max_length is None and saved["max_length"] < longest:
            logger.warning(
                "a tokenizer.json was saved with a length of %d tokens, which is not applied; "
                "to choose a length, set `maxLength` in the member's `prepare.truncation`",
                saved["max_length"],
            )
        self.set_truncation(longest)

    def set_truncation(self, longest: int) -> None:
        """Set the truncation length, including special tokens."""
        self._tokenizer.enable_truncation(longest, direction=self._side)

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """Tokenize a batch into integer tensors of shape (rows, length); see `Model.predict`."""
        return self._pad(self._encode(inputs[0]))

    def encode_buckets(self, texts: Array) -> list[tuple[Sequence[int], list[Array]]]:
        """Tokenize a batch into buckets of similar length, and return each bucket's row indices and tensors."""
        found = self._encode(texts)
        buckets = bucket_by_length([self._round_up(len(row)) for row in found], self.limits)
        return [(rows, self._pad([found[row] for row in rows])) for rows in buckets]

    def _round_up(self, length: int) -> int:
        return next((padded for padded in self.lengths if padded >= length), length)

    def _encode(self, texts: Array) -> list[Any]:
        rows = np.char.decode(texts.reshape(len(texts), -1), "utf-8").tolist()
        found: list[Any] = self._tokenizer.encode_batch([tuple(row) if len(row) == 2 else row[0] for row in rows])
        return found

    def _pad(self, rows: Sequence[Any]) -> list[Array]:
        """Pad to the longest row, and to at least one token: models reject the empty row of an empty text."""
        length = self._round_up(max(1, *map(len, rows)))
        arrays = [np.full((len(rows), length), pad_value, dtype) for _, dtype, pad_value in self._fields]
        for index, row in enumerate(rows):
            taken = slice(length - len(row), None) if self._pad_left else slice(len(row))
            for array, (field, _, _) in zip(arrays, self._fields, strict=True):
                array[index, taken] = getattr(row, field)
        return arrays


def find_truncation_length(text: TensorSpec, truncation: Truncation | None) -> int:
    """Return the most tokens that the manifest allows a member for one row of the text input."""
    if truncation is None or truncation.max_length is None:
        return text.max_length
    return min(text.max_length, truncation.max_length)


def round_length(length: int, limit: int) -> int:
    """Return the tokens to which a program's call is padded on a GPU: the next power of two, within a limit."""
    return min(max(_MIN_PADDED_LENGTH, 1 << (length - 1).bit_length()), limit)


def bucket_by_length(lengths: Sequence[int], limits: BucketLimits) -> list[Sequence[int]]:
    """Group row indices by token count, so that one long row does not force padding on all others."""
    if len(lengths) * max(lengths) <= min(limits.tokens, sum(lengths) + limits.padding):
        return [range(len(lengths))]
    buckets: list[Sequence[int]] = []
    bucket: list[int] = []
    tokens = 0
    for row in sorted(range(len(lengths)), key=lengths.__getitem__):
        padded = (len(bucket) + 1) * lengths[row]
        if bucket and (padded > limits.tokens or padded - tokens - lengths[row] > limits.padding):
            buckets.append(bucket)
            bucket, tokens = [], 0
        bucket.append(row)
        tokens += lengths[row]
    return [*buckets, bucket]


def token_specs(inputs: Sequence[TensorSignature], names: Mapping[str, str], longest: int) -> tuple[TensorSpec, ...]:
    """Return the specs of the tokenizer outputs that a model consumes.

    Args:
        names: The member's input name overrides.
        longest: Maximum tokens per row.

    Raises:
        ModelInvalidError: The model has no token ID input.
    """
    by_name = {tensor.name: tensor for tensor in inputs}
    taken = {name: by_name[names.get(name, name)] for name in TOKEN_TENSORS if names.get(name, name) in by_name}
    if "input_ids" not in taken and len(inputs) == 1 and not (inputs[0].datatype or Datatype.INT64).fractions:
        taken = {"input_ids": inputs[0]}
    if "input_ids" not in taken:
        raise ModelInvalidError(
            f"a tokenizer returns {', '.join(TOKEN_TENSORS)}; the model takes {', '.join(map(str, by_name))}: "
            "map the names in the member's `inputs`, e.g. inputs: {input_ids: tokens}"
        )
    return tuple(
        TensorSpec(name=name, datatype=tensor.datatype or Datatype.INT64, shape=(-1,), max_length=longest)
        for name, tensor in taken.items()
    )


def find_text_input(inputs: Sequence[TensorSpec]) -> int:
    """Return the index of the manifest input that the tokenizer reads.

    Raises:
        ModelInvalidError: There is not exactly one text input, or its rows are neither a text nor a pair.
    """
    indices = [index for index, spec in enumerate(inputs) if spec.text]
    if len(indices) != 1 or inputs[indices[0]].shape not in ((), (1,), (2,)):
        found = ", ".join(f"'{spec.name}' {spec.datatype} {list(spec.shape)}" for spec in inputs)
        raise ModelInvalidError(
            f"a tokenizer takes one input of BYTES, of shape [1], or [2] for pairs of texts; the manifest has {found}"
        )
    return indices[0]
