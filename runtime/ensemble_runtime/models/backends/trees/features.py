"""A model's features, and how they are read from the columns of the inputs: as a DataFrame or as a matrix."""

from __future__ import annotations

import logging
import math
import re
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import cycle
from operator import getitem
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType, Datatype, Member, TensorSpec
from ensemble_runtime.config.model_description import FeatureUse
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.data.tables.frame_columns import InputColumn, flatten_inputs, list_columns
from ensemble_runtime.data.tables.frames import decode_elements, map_row_groups, parse_value, to_pandas
from ensemble_runtime.data.tables.parsing import MISSING_VALUES, NULL_WORDS
from ensemble_runtime.data.tables.unknown_categories import report_unknown_categories, report_unknown_columns
from ensemble_runtime.data.tables.xgboost_categories import list_stored_names
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.migrations.tabular import may_hold_encoder_strings
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.trees.spellings import FindKnown, HashedSpellings, list_spellings

logger = logging.getLogger(__name__)

_NULL = -1
"""The code of a null, as in pandas."""
_UNKNOWN = -2
"""The code of a value that is not a category."""
_MAX_LISTED = 8
_INTEGER = re.compile(r"-?[0-9]+(\.0)?")


@dataclass(frozen=True)
class Feature:
    """One column of a model's input, and what the model's file records about it."""

    name: str
    """Empty if the model was trained without names."""
    use: FeatureUse = FeatureUse.NUMBER
    categories: Sequence[Any] = ()
    """The known values, all strings or all numbers. A value's position is its code."""
    category_dtype: str | None = None
    """The dtype of integer categories, where the library insists on it."""
    needs_listing: bool = False
    """Whether the member must list these categories, because the file does not show that they are this column's."""
    damaged_categories: Sequence[str] = ()
    """Stand-ins for the categories of a file that has lost some of their characters; see `read_stand_ins`."""
    null: Any = np.nan
    """What stood for a missing string in training."""
    spellings: Mapping[str, str] = field(default_factory=dict)
    """For hashed categories, how the model knows the Booleans and null."""
    integer_suffix: str | None = None
    """For hashed categories, ".0" if the model knows integers as floats, "" if as integers; None if it is unknown."""
    hashed_values: Sequence[str] = ()
    """For hashed categories, some of the values that the model knows."""
    find_known: FindKnown | None = field(default=None, repr=False, compare=False)
    """For hashed categories, asks the model. `spellings` and `integer_suffix` apply to the values that it lacks."""
    min_categories: int = 0
    """For categories that the file does not name, the number of them that its splits imply."""
    hint: Feature | None = None
    """How a column of this name is used after the user's own code, which may have changed it."""

    @property
    def has_text_categories(self) -> bool:
        """Whether the categories are known, and are strings."""
        return any(isinstance(value, str) for value in self.categories)

    @property
    def lacks_categories(self) -> bool:
        """Whether the model splits on codes, and records nothing about the values that they stand for."""
        return self.use is FeatureUse.CODE and not self.categories and not self.damaged_categories

    @property
    def literal_values(self) -> tuple[str, ...]:
        """The words such as None that the model knows as values."""
        feature = self.hint or self
        return tuple(sorted(NULL_WORDS.intersection([*feature.categories, *feature.hashed_values])))

    def guess_spelling(self, text: str) -> str:
        """Return a hashed category in the style of those that the model is known to have."""
        if self.integer_suffix is not None and _INTEGER.fullmatch(text):
            text = text.removesuffix(".0") + self.integer_suffix
        return self.spellings.get(text, text)

    def can_have_categories(self, categories: Sequence[Any]) -> bool:
        """Return whether a list agrees with what the file records about the codes."""
        if self.use is FeatureUse.CODE and self.categories:
            return list(categories) == list(self.categories)
        if not self.damaged_categories:
            return True
        return list_stored_names(list(map(str, categories))) == list_stored_names(self.damaged_categories)


def is_exact_in_float32(values: Sequence[Any]) -> bool:
    """Return whether FP32 holds each of these numbers."""
    with np.errstate(over="ignore"):
        return bool(np.array(values, np.float32).tolist() == list(values))


def _index_texts(categories: Sequence[Any]) -> dict[bytes, int]:
    return {str(value).encode(): code for code, value in enumerate(categories)}


class _CategoryIndex(dict[Any, int]):
    """Maps each element of a column to its position among the categories, or else to `_NULL` or `_UNKNOWN`."""

    def __init__(self, categories: Sequence[Any], column: InputColumn, feature: Feature) -> None:
        self._ignores_padding = feature.lacks_categories  # `init` lists the stripped values of its sample
        self._column = column
        self._has_text = any(isinstance(value, str) for value in categories)
        self.is_rounded = False
        self._numbers = {} if self._has_text else {value: code for code, value in enumerate(categories)}
        if column.type is ColumnType.TEXT:  # it has the spelling of training already
            self.update(_index_texts(categories))
            self[column.null_element] = _NULL
        elif column.is_text:
            self.update(self._index_spellings(categories))
            self[b""] = self._find_null_code(feature)
        elif self._has_text:
            self.update({code: code for code in range(len(categories))})
        else:
            has_fractions = any(value != int(value) for value in categories)
            was_float32 = has_fractions and is_exact_in_float32(categories)
            self.is_rounded = was_float32 or column.datatype is Datatype.FP32
            keys = np.array(categories, np.float32).tolist() if self.is_rounded else categories
            self.update({key: code for code, key in enumerate(keys)})
        self.is_ambiguous = len(self) < len(categories)
        """Whether the column's datatype rounds several categories to one value."""

    def _index_spellings(self, categories: Sequence[Any]) -> dict[bytes, int]:
        codes = _index_texts(categories)
        for code, value in enumerate(categories):
            if isinstance(value, str):  # CSV cells are stripped and normalized
                codes.setdefault(unicodedata.normalize("NFC", value.strip()).encode(), code)
            elif isinstance(value, bool):
                codes.setdefault(str(value).lower().encode(), code)
        return codes

    def _find_null_code(self, feature: Feature) -> int:
        if b"" in self:  # it may be the model's own placeholder
            return self[b""] if isinstance(feature.null, str) else _NULL
        # `astype(str)` turns a gap into a category.
        return self.get(b"nan", _NULL) if feature.use is FeatureUse.CODE else _NULL

    def find_codes(self, elements: Array) -> Array:
        """Return the code of each element."""
        return _find_codes([self], elements)

    def __missing__(self, element: Any) -> int:
        if not self._column.is_text:
            return _NULL if math.isnan(element) else _UNKNOWN
        if self._column.type is ColumnType.TEXT:
            return _UNKNOWN
        if self._ignores_padding and element.strip() in self:
            return self[element.strip()]
        text = element.decode(errors="replace")
        if self._column.type is None and text.lower() in MISSING_VALUES:
            return _NULL
        if self._column.type is ColumnType.CATEGORY and self._has_text:
            spellings = map(str.encode, list_spellings(text, is_string=False))
            return next((self[spelling] for spelling in spellings if spelling in self), _UNKNOWN)
        try:
            return self._numbers.get(float(text), _UNKNOWN) if "." in text else _UNKNOWN
        except ValueError:
            return _UNKNOWN


def _find_codes(indexes: Sequence[_CategoryIndex], elements: Array) -> Array:
    """Return the codes of (rows, columns) elements, given an index for each column. All indexes must round alike."""
    if indexes[0].is_rounded:
        elements = elements.astype(np.float32, copy=False)
    codes = map(getitem, cycle(indexes), elements.ravel().tolist())
    return np.fromiter(codes, np.intp, elements.size).reshape(elements.shape)


class FeatureReader:
    """Converts the elements of one column into the values of one feature."""

    def __init__(self, member: Member, feature: Feature, column: InputColumn) -> None:
        is_untyped_text = may_hold_encoder_strings(has_type=column.type is not None, is_text=column.is_text)
        if is_untyped_text and feature.hint and feature.hint.use is FeatureUse.ENCODED:
            feature = replace(feature.hint, name=feature.name)
        self.feature = feature
        self.column = column
        self._member = member.name
        self._spellings = self._open_spellings([feature])
        self.label = column.name or feature.name or str(column.position)
        listed = (member.categories or {}).get(column.name)
        self.categories = feature.categories if listed is None else self._parse_categories(listed)
        if listed is not None and not feature.can_have_categories(self.categories):
            raise ModelInvalidError(
                f"`categories`: those of '{self.label}' differ from the model's; run `ensemblectl init` again"
            )
        self._is_coded = bool(self.categories) and (listed is not None or feature.use is FeatureUse.CODE)
        self.index = _CategoryIndex(self.categories, column, feature) if self.categories else None
        if self.index is not None and self.index.is_ambiguous:
            message = "member '%s': %s cannot distinguish the categories of column '%s'; run `ensemblectl init` again"
            logger.warning(message, member.name, column.datatype, self.label)
        if feature.has_text_categories and not column.is_text and column.name:
            message = "member '%s': column '%s' is numeric, so its values are category codes"
            logger.warning(message, member.name, self.label)

    def _open_spellings(self, features: Sequence[Feature]) -> HashedSpellings | None:
        models = [feature.find_known for feature in features if feature.find_known is not None]
        is_string = self.column.type is ColumnType.STRING
        return HashedSpellings(models, self.feature.guess_spelling, is_string=is_string) if models else None

    def share(self, readers: Sequence[FeatureReader]) -> FeatureReader:
        """Return a copy whose results suit the models of all these readers."""
        shared = copy(self)
        shared._spellings = self._open_spellings([reader.feature for reader in readers])
        return shared

    def _parse_categories(self, listed: Sequence[str]) -> list[Any]:
        if self.column.holds_strings:
            return list(listed)
        try:
            if self.column.type in (ColumnType.BOOLEAN, ColumnType.FLOAT):
                return [parse_value(text, self.column.type) for text in listed]
            return [int(text) if text.lstrip("-").isdecimal() else float(text) for text in listed]
        except ValueError as error:
            raise ModelInvalidError(f"`categories`: expected numbers for column '{self.label}': {error}") from error

    @property
    def is_plain_number(self) -> bool:
        """Whether the model takes the elements as they are."""
        if self.column.is_text or self.categories:
            return False
        if self.feature.use is FeatureUse.UNKNOWN:
            return self.column.type in (None, ColumnType.FLOAT)
        return self.feature.use in (FeatureUse.NUMBER, FeatureUse.CODE, FeatureUse.UNUSED)

    @property
    def depends_on_dtype(self) -> bool:
        """Whether the column's dtype varies between batches, and the model may notice that."""
        is_read_alike = self._is_coded or self.is_plain_number or self.feature.use is FeatureUse.UNUSED
        return self.column.has_varying_dtype and not is_read_alike

    def list_elements(self) -> list[Any]:
        """Return the element of each category, then a null, and then one that is probably unknown."""
        if self.column.is_text:
            return [*(str(value).encode() for value in self.categories), self.column.null_element, b"-77"]
        known = range(len(self.categories)) if any(isinstance(x, str) for x in self.categories) else self.categories
        return [*known, np.nan if self.column.datatype.fractions else -77, -77]

    def find_unknown(self, elements: Array) -> Array:
        """Return whether each element of a column with categories is none of them, and not null."""
        assert self.index is not None
        return np.asarray(self.index.find_codes(elements) == _UNKNOWN)

    def report_unknown(self, elements: Array) -> None:
        """Report which rows have an unknown category."""
        if self.index is not None:
            report_unknown_categories(self._member, self.label, self.find_unknown(elements))

    def read_for_matrix(self, elements: Array) -> Array:
        """Return numbers, or the strings that CatBoost takes. `_CodedColumns` reads the codes of categories."""
        if self.feature.use in (FeatureUse.HASHED, FeatureUse.TEXT):
            return self._spell(elements)
        return decode_elements(self.column, elements)

    def read_for_frame(self, elements: Array) -> Any:
        """Return the column with the dtype of training."""
        import pandas

        use = self.feature.use
        if self._is_coded:
            assert self.index is not None
            codes = np.maximum(self.index.find_codes(elements), _NULL)
            return pandas.Categorical.from_codes(codes, dtype=self._dtype)
        if use is FeatureUse.HASHED:
            return self._spell(elements)
        if use is FeatureUse.NUMBER and not self.column.holds_strings:  # as floats, nulls fit in
            return decode_elements(self.column, elements).astype(np.float64) if self.column.is_text else elements
        if self.index is not None:
            return self._read_categories(self.index.find_codes(elements), elements)
        if use is FeatureUse.TEXT:
            return self._spell(elements)
        return self._restore_nulls(to_pandas(self.column, elements))

    @cached_property
    def _dtype(self) -> Any:
        import pandas

        return pandas.CategoricalDtype(pandas.Index(self.categories, dtype=self.feature.category_dtype))

    @cached_property
    def _category_values(self) -> Array:
        return np.array(self.categories, object)

    def _read_categories(self, codes: Array, elements: Array) -> Any:
        """Return the values for an encoder. Known ones are the encoder's own, which undoes rounding and stripping."""
        is_known = codes >= 0
        if self.feature.has_text_categories:
            values = self._spell(elements)
            values[is_known] = self._category_values[codes[is_known]]
            values[codes == _NULL] = np.nan
            return self._restore_nulls(values)
        column = self.column
        if column.holds_strings:
            values = np.full(len(codes), np.nan)
            values[codes == _UNKNOWN] = elements[codes == _UNKNOWN].astype(np.float64)
        elif column.is_text:
            return to_pandas(column, elements)
        else:
            values = elements.astype(np.float64)
        values[is_known] = self._category_values[codes[is_known]]
        return to_pandas(column, values)

    def _restore_nulls(self, values: Any) -> Any:
        """Replace NaN among strings with what stood for null in training: encoders tell None, NaN and "" apart."""
        import pandas

        null = (self.feature.hint or self.feature).null
        is_nan = isinstance(null, float)
        if is_nan or values.dtype != object:
            return values
        return pandas.Series(np.where(pandas.isna(values), null, values), dtype=object)

    def _spell(self, elements: Array) -> Array:
        """Return the values as strings, in the spelling that the model knows."""
        if self.column.type is ColumnType.TEXT:
            return decode_elements(self.column, elements)
        if self.column.is_text:
            texts = [element.decode() for element in elements.tolist()]
        else:
            texts = [_spell_number(number, self.column.type) for number in elements.tolist()]
        return np.array(texts if self._spellings is None else self._spellings.spell(texts), object)


def _spell_number(number: float, column_type: ColumnType | None) -> str:
    if math.isnan(number):
        return ""
    if column_type is ColumnType.BOOLEAN:
        return "true" if number else "false"
    return str(int(number)) if float(number).is_integer() else repr(number)


def _to_selector(positions: list[int]) -> slice | Array:
    """Return a slice if the positions are consecutive, because it selects them without a copy."""
    end = positions[0] + len(positions)
    return slice(positions[0], end) if positions == list(range(positions[0], end)) else np.array(positions)


class _CodedColumns:
    """Categorical columns of one input. They are encoded together, which saves NumPy calls for small batches."""

    def __init__(self, readers: Mapping[int, FeatureReader]) -> None:
        """`readers` has the reader of each feature, by the feature's position."""
        self.features = _to_selector(list(readers))
        self._input = next(iter(readers.values())).column.input
        self._positions = _to_selector([reader.column.position for reader in readers.values()])
        self._indexes = [reader.index for reader in readers.values() if reader.index is not None]
        most_categories = max(len(reader.categories) for reader in readers.values())
        self._values: Array = np.append(np.arange(most_categories), [np.nan, np.nan])
        """The value of each code. `_NULL` and `_UNKNOWN` count from the end."""
        self._labels = tuple(reader.label for reader in readers.values())

    def read(self, tables: Sequence[Array], members: tuple[str, ...]) -> Array:
        """Return the codes, with NaN for null and unknown categories, and report the unknown ones for these members."""
        codes = _find_codes(self._indexes, tables[self._input][:, self._positions])
        report_unknown_columns(members, self._labels, codes == _UNKNOWN)
        return self._values.take(codes)


class FeatureTable:
    """Gathers a model's features from the manifest's inputs."""

    def __init__(self, features: Sequence[Feature], member: Member, inputs: Sequence[TensorSpec]) -> None:
        """Match the features to the columns. A model that records no features takes all columns.

        Raises:
            ModelInvalidError: The manifest does not fit the model.
        """
        pairs = _match_features(features, member, inputs)
        self.readers = [FeatureReader(member, feature, column) for feature, column in pairs]
        self.members: tuple[str, ...] = (member.name,)
        """The members for which `to_matrix` reports unknown categories."""
        has_strings = any(feature.use in (FeatureUse.HASHED, FeatureUse.TEXT) for feature in features)
        is_wide = any(x.datatype.itemsize > 4 or "INT" in x.datatype for x in inputs)
        self._dtype = np.dtype(object if has_strings else np.float64 if is_wide else np.float32)
        self._converted = [(i, reader) for i, reader in enumerate(self.readers) if not reader.is_plain_number]
        self._coded, self._uncoded = self._group_converted()
        self.varying_columns = [reader.column for reader in self.readers if reader.depends_on_dtype]
        self._copies = []
        for index in range(len(inputs)):
            own = [i for i, x in enumerate(self.readers) if x.is_plain_number and x.column.input == index]
            if own:
                positions = [self.readers[i].column.position for i in own]
                self._copies.append((index, _to_selector(own), _to_selector(positions)))
        is_in_order = [column.position for _, column in pairs] == list(range(math.prod(inputs[0].shape)))
        self._is_passed_through = len(inputs) == 1 and is_in_order and not self._converted
        self.names = [feature.name or i for i, (feature, _) in enumerate(pairs)]

    def _group_converted(self) -> tuple[list[_CodedColumns], dict[int, FeatureReader]]:
        """Return the columns that a matrix holds as codes, and the other converted ones by feature."""
        coded: dict[tuple[int, bool], dict[int, FeatureReader]] = {}
        uncoded = {}
        for i, reader in self._converted:
            if reader.index is None or reader.feature.use is FeatureUse.HASHED:
                uncoded[i] = reader
            else:
                coded.setdefault((reader.column.input, reader.index.is_rounded), {})[i] = reader
        return [_CodedColumns(readers) for readers in coded.values()], uncoded

    def share(self, tables: Sequence[FeatureTable]) -> FeatureTable:
        """Return a copy that encodes for the members of all these tables, which have this one's `describe_encoding`."""
        shared = copy(self)
        shared.members = tuple(name for table in tables for name in table.members)
        readers = [reader.share([table.readers[i] for table in tables]) for i, reader in enumerate(self.readers)]
        shared._converted = [(i, readers[i]) for i, _ in self._converted]
        shared._uncoded = {i: readers[i] for i in self._uncoded}
        shared.readers = readers
        return shared

    def describe_encoding(self) -> str:
        """Return a key that is equal only for tables that read the same inputs alike."""
        parts = []
        for reader in self.readers:
            # These fields differ between folds, and only inform `init`.
            feature = replace(reader.feature, hashed_values=(), min_categories=0, needs_listing=False)
            parts.append((feature, reader.column, list(reader.categories)))
        return repr(parts)

    def require_numbers(self) -> None:
        """Check that no feature of a matrix would get strings instead of numbers.

        Raises:
            ModelInvalidError: One would.
        """
        for reader in self.readers:
            takes_numbers = reader.feature.use in (FeatureUse.NUMBER, FeatureUse.CODE) and not reader.categories
            if takes_numbers and reader.column.holds_strings:
                message = f"column '{reader.label}': got text, expected numbers; move it to a numeric input"
                if reader.feature.use is FeatureUse.CODE:
                    message += ", or list its values in the member's `categories`"
                raise ModelInvalidError(message)

    def to_matrix(self, inputs: Sequence[Array]) -> Array:
        """Return the features as one array of shape (rows, features); see `FeatureReader.read_for_matrix`."""
        tables = flatten_inputs(inputs)
        if self._is_passed_through:
            return np.ascontiguousarray(tables[0], self._dtype)
        matrix = np.empty((len(tables[0]), len(self.readers)), self._dtype)
        for index, features, positions in self._copies:
            matrix[:, features] = tables[index][:, positions]
        for columns in self._coded:
            matrix[:, columns.features] = columns.read(tables, self.members)
        for i, reader in self._uncoded.items():
            matrix[:, i] = reader.read_for_matrix(reader.column.select(tables))
        return matrix

    @cached_property
    def _labels(self) -> Any:
        import pandas

        return pandas.Index(self.names) if isinstance(self.names[0], str) else None

    def map_frames(self, function: Callable[[Any], Array], inputs: Sequence[Array]) -> Array:
        """Apply a function to the features as a DataFrame, or as an array if they are floats without names."""
        import pandas

        if not self._converted:  # one block is much faster to build and to read
            matrix = self.to_matrix(inputs)
            # The user's code may write to it, while other members read the same shared memory.
            matrix = matrix.copy() if self._is_passed_through else matrix
            return function(matrix if self._labels is None else pandas.DataFrame(matrix, columns=self._labels))

        def apply(tables: Sequence[Array]) -> list[Array]:
            columns = [reader.read_for_frame(reader.column.select(tables)) for reader in self.readers]
            return [function(pandas.DataFrame(dict(zip(self.names, columns, strict=True))))]

        tables = flatten_inputs(inputs)
        for _, reader in self._converted:
            reader.report_unknown(reader.column.select(tables))
        return map_row_groups(apply, self.varying_columns, tables)[0]


def _list_used_columns(features: Sequence[Feature], inputs: Sequence[TensorSpec]) -> list[InputColumn]:
    columns = list_columns(inputs)
    has_spare_columns = len(inputs) == 1 and inputs[0].spare_columns
    return columns[: len(features)] if has_spare_columns and features else columns


def _match_features(
    features: Sequence[Feature], member: Member, inputs: Sequence[TensorSpec]
) -> list[tuple[Feature, InputColumn]]:
    """Return each feature with its column: by name, or by position if no name contradicts that.

    A feature that the model drops needs no column.

    Raises:
        ModelInvalidError: Columns are missing, or their order is ambiguous.
    """
    columns = _list_used_columns(features, inputs)
    by_name = {column.name: column for column in columns if column.name}
    if member.columns and set(member.columns) == by_name.keys() and len(by_name) == len(columns):
        columns = [by_name[name] for name in member.columns]
    if not features:
        return [(Feature(column.name, FeatureUse.UNKNOWN), column) for column in columns]
    matches = find_columns([feature.name for feature in features if feature.name], by_name)
    missing = [x.name for x in features if x.name not in matches and x.use is not FeatureUse.UNUSED]
    if not missing:
        return [(feature, by_name[matches[feature.name]]) for feature in features if feature.name in matches]
    if len(columns) == len(features):
        pairs = list(zip(features, columns, strict=True))
        if all(matches.get(feature.name, column.name) == column.name for feature, column in pairs):
            return pairs
    message = f"the model has {len(features)} features, and the inputs have {len(columns)} columns"
    if by_name and all(missing):
        message += f" without {', '.join(missing[:_MAX_LISTED])}{' and others' * (len(missing) > _MAX_LISTED)}"
    remedy = "list the features in the `columns` of the inputs, or select them with the member's `columns`"
    raise ModelInvalidError(f"{message}; {remedy}")
