"""Decides which words, such as None and NA, are values of a column instead of nulls. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_runtime.config import ColumnType
from ensemble_runtime.config.model_description import SampleColumn
from ensemble_runtime.data.tables.parsing import NULL_WORDS
from ensemblectl.importing.authoring.columns import TypedColumn, list_literal_values
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Names
from ensemblectl.importing.init.inputs.column_types import ColumnUse
from ensemblectl.util.messages import format_names


def choose_literal_values(
    column: TypedColumn, uses: Sequence[ColumnUse], data: SampleColumn | None, decisions: Decisions
) -> Names:
    """Return the words that some model takes as a value, and report those of `--data` that stay null."""
    if not column.is_text or column.type not in (ColumnType.STRING, ColumnType.CATEGORY):
        return ()
    is_tokenized = any(use.is_tokenized for use in uses)
    known: set[str] = set()
    for use in uses:
        known.update(use.column.categories, use.column.literal_values, use.listed_categories)
    has_all_categories = all(use.column.categories and not use.listed_categories for use in uses)
    if data is None or has_all_categories:
        return list_literal_values(known, is_tokenized=is_tokenized)
    if data.keeps_null_words:
        known |= data.distinct
    literal_values = list_literal_values(known, is_tokenized=is_tokenized)
    nulls = (data.distinct & NULL_WORDS).difference(literal_values)
    if nulls:
        decisions.add(
            f"column '{column.name}': in a CSV file, {format_names(sorted(nulls))} is null, as in `pandas.read_csv`; "
            "override: the input's `literalValues`"
        )
    return literal_values
