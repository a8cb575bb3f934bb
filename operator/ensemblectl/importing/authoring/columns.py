"""Declares the columns of a table as inputs: their types, literal values, size limits and examples. Pure.

`init` collects the facts about a column from model files and `--data`, and `save` from live models and `data`. Both
describe it as a `TypedColumn`, and this module turns those into the fields of a manifest.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from ensemble_runtime.config import ColumnType
from ensemble_runtime.config.base import DEFAULT_EXAMPLES
from ensemble_runtime.config.member import MAX_PADDED_TEXT_BYTES, TEXT_BYTES
from ensemble_runtime.config.model_description import FeatureUse
from ensemble_runtime.data.tables.parsing import NULL_WORDS

CATEGORY_BYTES = 256
EXAMPLE_ROWS = 3

_HEADROOM = 2
"""Later values may be this many times as long as the longest expected one."""
_MAX_STRING_BYTES = 2**24
_MAX_EXAMPLES = 65536
_CATEGORY_USES = (FeatureUse.CODE, FeatureUse.ENCODED, FeatureUse.HASHED, FeatureUse.UNUSED)


@dataclass(frozen=True)
class TypedColumn:
    """A column of the ensemble's inputs."""

    name: str
    type: ColumnType
    is_text: bool
    """Whether it is in a BYTES input."""
    needs_float64: bool = False
    is_free_text: bool = False
    """Whether a member may read more than a category from it, so that known values do not bound its length."""
    longest: int = 0
    """The size in bytes of the longest value that is expected."""
    examples: tuple[str, ...] = ()
    """Empty if any value of the type is valid."""
    is_from_sample: bool = False
    """Whether the examples are the user's data, and not categories that a model records."""
    is_typical: bool = False
    """Whether the examples are rounded quartiles, which clients may see."""
    is_guess: bool = False
    literal_values: tuple[str, ...] = ()
    """See `list_literal_values`."""

    @property
    def is_long(self) -> bool:
        """Whether its strings need more bytes than those of ordinary categories."""
        return self.is_free_text or _HEADROOM * self.longest > CATEGORY_BYTES

    def get_example(self, row: int) -> str:
        """Return a valid value."""
        defaults = ("1", "0") if self.type is ColumnType.BOOLEAN else DEFAULT_EXAMPLES[self.type]
        is_numeric_category = self.type is ColumnType.CATEGORY and not self.is_text
        examples = self.examples or (DEFAULT_EXAMPLES[ColumnType.INTEGER] if is_numeric_category else defaults)
        return examples[row % len(examples)]


def is_category_use(use: FeatureUse) -> bool:
    """Return whether a model only looks a column's strings up, or ignores them."""
    return use in _CATEGORY_USES


def list_literal_values(known_values: Iterable[Any], *, is_tokenized: bool) -> tuple[str, ...]:
    """Return the words such as None and NA that are values of a column. A CSV reader takes the others for null.

    Args:
        known_values: Those of the models, and those of a sample whose format has a null of its own.
        is_tokenized: Whether a model splits the strings into words, so that any word is a value.
    """
    if is_tokenized:
        return tuple(sorted(NULL_WORDS))
    words = NULL_WORDS.intersection(known_values)
    return tuple(sorted(map(str, words)))


def choose_max_bytes(columns: Sequence[TypedColumn]) -> int:
    """Return the `maxBytes` of the input with these columns. Every row reserves that many bytes for each."""
    if not any(column.is_long for column in columns):
        return CATEGORY_BYTES
    needed = _HEADROOM * max(column.longest for column in columns)
    if all(column.type is not ColumnType.TEXT for column in columns):
        return min(max(needed, TEXT_BYTES), _MAX_STRING_BYTES)
    if any(column.is_free_text for column in columns):
        return MAX_PADDED_TEXT_BYTES
    return min(needed, MAX_PADDED_TEXT_BYTES)


def declare_columns(columns: Sequence[TypedColumn]) -> dict[str, Any]:
    """Return the fields that describe the columns of one input, as a manifest spells them."""
    fields: dict[str, Any] = {
        "columns": tuple(column.name for column in columns),
        "columnTypes": tuple(column.type for column in columns),
    }
    literal_values = {column.name: column.literal_values for column in columns if column.literal_values}
    if literal_values:
        fields["literalValues"] = literal_values
    if any(map(_needs_private_examples, columns)):
        fields["publicExamples"] = False
    elif any(column.is_typical for column in columns):
        fields["publicExamples"] = True
    return fields


def _needs_private_examples(column: TypedColumn) -> bool:
    """Return whether the server could take the user's values for categories. It never shows the examples of dates."""
    return column.is_from_sample and column.type not in (ColumnType.DATE, ColumnType.TIMESTAMP)


def list_examples(columns: Sequence[TypedColumn]) -> tuple[str, ...]:
    """Return rows of valid values in row-major order, or nothing if any values of the columns' types are valid."""
    most_examples = max(len(column.examples) for column in columns)
    row_count = min(most_examples, EXAMPLE_ROWS, _MAX_EXAMPLES // len(columns))
    examples: list[str] = []
    for row in range(row_count):
        examples += [column.get_example(row) for column in columns]
    return tuple(examples)
