"""Runs preprocessing functions before the members, and `combine` or `postprocess` after them: one round of calls.

Whatever the functions are, rows beyond the domain of some member run on the original models instead.

A member without a preprocessing function gets copies of the records' columns. Building a DataFrame and encoding it
again would take milliseconds for each batch, and change no value of most columns.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from itertools import product, starmap
from numbers import Real
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.transforms.base import format_member_output, is_member_output
from ensemble_runtime.config.transforms.functions import ORIGINALS_ROLE, FunctionsOptions
from ensemble_runtime.data.tables.frame_columns import NUMBERS_SUFFIX, Column, group_by_tensor
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.combine.disagreement import SIGNAL_OUTPUTS
from ensemble_runtime.models.devices.placement import apply_placement
from ensemble_runtime.programs.functions.inputs.record_arguments import Items, RecordArguments, select_arguments
from ensemble_runtime.programs.functions.layout import Form, FunctionLayout, MemberLayout, Record, Structure
from ensemble_runtime.programs.functions.pickled.archive import MODULES_KEY, PLACEMENT_KEY
from ensemble_runtime.programs.functions.results.row_order import check_row_order
from ensemble_runtime.programs.functions.separate.originals import OriginalModels, apply_rule
from ensemble_runtime.programs.functions.structures import rebuild, to_array
from ensemble_runtime.programs.functions.tensors.calls import call_model
from ensemble_runtime.programs.functions.tensors.rows import SAVE_AGAIN, UnfitRowsError
from ensemble_runtime.programs.functions.transform import SavedFunctions
from ensemble_runtime.programs.transforms.base import (
    Array,
    InvalidItemError,
    Tensors,
    TransformContext,
    TransformError,
    add_batch_axis,
)
from ensemble_runtime.programs.transforms.validation import convert_errors
from ensemble_runtime.programs.transforms.worker_interface import RunContext

_NETWORK_LIBRARY_BYTES = 2**27
"""A pod reserves twice the profiled memory, which is then about that of importing torch."""

MemberValues = Mapping[str | None, Any]
"""The first argument of the last function: under None for the result, and under a member's name for its own."""
OriginalResults = Mapping[str, tuple[Structure, list[Array]]]
"""The flattened output of each original model, by its name."""

_EXACT_NUMBER_DTYPES = ("float64", "int64")
_TEXT_DTYPES = ("object", "str", "string")


class SeparateFunctions(SavedFunctions):
    """Calls the functions on some items."""

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        self._copies = [ColumnCopy.find(self.layout.record, function) for function in self.layout.functions]
        self._first_tensors = {member.name: member.arguments.tensors[0] for member in self.layout.members}
        self._originals = None
        if ORIGINALS_ROLE in context.files:
            self._originals = OriginalModels(context.files[ORIGINALS_ROLE], self._objects[MODULES_KEY])
            self.reserved_bytes = self._originals.budget_bytes
            has_networks = any(member.call.float_dtype for member in self.layout.members)
            if has_networks and "torch" not in sys.modules:
                self.reserved_bytes += _NETWORK_LIBRARY_BYTES

    def select_part_outputs(self, wanted: frozenset[str]) -> frozenset[str]:
        """A member's result is that of `postprocess` for all its own outputs."""
        selected = super().select_part_outputs(wanted)
        if not self.options.postprocess:
            return selected
        members = {name.partition("@")[2] for name in filter(is_member_output, wanted)}
        return selected.union(starmap(format_member_output, product(selected, members)))

    def _make_rows(self, items: RecordArguments, arguments: dict[int, Any]) -> dict[str, Array]:
        """Run each preprocessing function once, and return the inputs of all members, each with its own rows.

        Args:
            arguments: Receives the result of each function that has run, by its index.

        Raises:
            UnfitRowsError: Some member cannot take them.
        """
        rows: dict[str, Array] = {}
        for index, (layout, copy) in enumerate(zip(self.layout.functions, self._copies, strict=True)):
            copied = None if copy is None else copy.apply(_view_columns(items, layout.selection or ()).tensors)
            if copied is None:
                arguments[index] = self._preprocess(index, items)
                rows |= self._encode_arguments(layout, arguments[index])
            else:
                rows |= self._rows.conform_rows(layout, copied)
        counts = set(map(len, rows.values()))
        if counts == {items.count}:
            return rows
        for member in self.layout.members:
            self._check_row_count(member, len(rows[self._first_tensors[member.name]]), items.count)
        if self.options.postprocess and len(counts) > 1:
            raise TransformError("the members get different numbers of rows, which a rule cannot combine")
        return rows

    def _encode_arguments(self, layout: FunctionLayout, arguments: Any) -> Tensors:
        try:
            return self._rows.encode_arguments(layout, arguments)
        except UnfitRowsError:
            numbers = _replace_none(arguments) if self._has_only_tabular_members(layout) else None
            if numbers is None:
                raise
        return self._rows.encode_arguments(layout, numbers)

    def _has_only_tabular_members(self, layout: FunctionLayout) -> bool:
        """Return whether all models behind a function are from libraries that read None in an array as NaN."""
        ensemble = self.context.ensemble
        members = () if ensemble is None else ensemble.members
        tabular = {member.name for member in members if format_info(member.model.format).is_tabular}
        return all(member.member in tabular for member in self.layout.members if member.arguments == layout.arguments)

    def _preprocess(self, index: int, items: RecordArguments) -> Any:
        layout = self.layout.functions[index]
        if layout.selection is not None:
            with convert_errors("Functions", is_reading_item=True):
                return select_arguments(items.view_columns(layout.selection).make_frame(), layout.selection)
        function = self._objects["preprocess"][index]
        arguments = self._call(layout.name, function, self._make_argument([items]), params=items.params, is_first=True)
        if items.count > 1:
            check_row_order(arguments, items.count)
        return arguments

    def _check_row_count(self, member: MemberLayout, count: int, records: int) -> None:
        # Without `packs_rows`, a member that runs alone could not see the rows of an item together.
        needs_single_rows = member.runs_alone or self.options.batched
        # A network returns no rows for no rows, so it computes a row of padding. Other models may do anything.
        is_network = member.call.is_torch or member.call.library == "keras"
        accepts_no_rows = is_network and self._last_function is not None and not needs_single_rows
        if count == 0 and not accepts_no_rows:
            raise UnfitRowsError(InvalidItemError(f"the preprocessing returned no rows for this item; {SAVE_AGAIN}"))
        if needs_single_rows and count != records:
            message = f"member '{member.name}' gets {count} rows, unlike for the sample; {SAVE_AGAIN}"
            raise UnfitRowsError(TransformError(message))

    def _find_domain_error(
        self, items: RecordArguments, rows: Tensors, arguments: dict[int, Any], context: RunContext
    ) -> EnsembleError | None:
        """Return the error for rows that need the original models, in case those reject them too."""
        if self._originals is None:
            return None
        for member in self.layout.members:
            if context.members.is_in_domain(
                member.member, rows, partial(self._get_arguments, member, items, arguments)
            ):
                continue
            if self._originals.has_same_members(context.read_ensemble() or self.context.ensemble):
                return InvalidItemError(f"member '{member.name}' gets a value beyond its domain")
        return None

    def _get_arguments(self, member: MemberLayout, items: RecordArguments, arguments: dict[int, Any]) -> Any:
        """Return the result of a member's preprocessing function, which runs now unless it is in `arguments`."""
        index = [function.arguments for function in self.layout.functions].index(member.arguments)
        if index not in arguments:
            arguments[index] = self._preprocess(index, items)
        return arguments[index]

    def _call_originals(
        self, items: RecordArguments, arguments: dict[int, Any], context: RunContext, unfit: EnsembleError
    ) -> OriginalResults:
        """`unfit` says why the members cannot compute these items."""
        results = {}
        with _blaming_rows(unfit):
            for member in self.layout.members:
                results[member.name] = self._call_original(
                    member, self._get_arguments(member, items, arguments), context
                )
        return results

    def _call_original(
        self, member: MemberLayout, arguments: Any, context: RunContext
    ) -> tuple[Structure, list[Array]]:
        assert self._originals is not None
        context.members.count_original_call()
        objects = self._originals.load(member.name, context.read_ensemble() or self.context.ensemble)
        with apply_placement(objects[PLACEMENT_KEY]):
            if member.call.float_dtype is None:  # a network's arguments are copied when they are converted
                arguments = deepcopy(arguments)
            if "preprocess" in objects:
                arguments = objects["preprocess"](arguments)
            return call_model(objects["model"], member.call, arguments, keeps_objects=member.output.is_serialized)

    def _to_outputs(self, results: OriginalResults, context: RunContext, unfit: EnsembleError) -> Tensors:
        """Return what `Members.predict` would."""
        by_member = {}
        outputs: dict[str, Array] = {}
        with _blaming_rows(unfit):
            for member in self.layout.members:
                tensors = dict(zip(member.output.tensors, results[member.name][1], strict=True))
                by_member[member.member] = add_batch_axis(tensors) if member.wraps_output else tensors
                outputs |= name_member_results(by_member[member.member], member.member)
            if self.options.reads_members:
                return outputs
            ensemble = context.read_ensemble() or self.context.ensemble
            assert ensemble is not None
            combined = apply_rule(ensemble, by_member)
        if not self.options.postprocess:
            return combined
        wanted = self.select_part_outputs(context.wanted).union(SIGNAL_OUTPUTS)
        return {name: values for name, values in combined.items() if name in wanted}

    def _decode_outputs(self, outputs: Tensors, counts: Mapping[str, int] | None = None) -> MemberValues:
        """`counts` has the rows of each input without its padding, if there may be any."""
        counts = counts or {}
        if not self.options.postprocess:
            by_name = {}
            for member in self.layout.members:
                count = counts.get(self._first_tensors[member.name])
                by_name[member.name] = self._rows.decode_output(member, outputs, count)
            return {None: by_name}
        count = min(counts.values(), default=None)
        values: dict[str | None, Any] = {None: self._decode_combined(outputs, count)}
        for name, own_outputs in _group_by_member(outputs).items():  # only if the request asks for them
            values[name] = self._decode_combined(own_outputs, count)
        return values

    def _decode_combined(self, outputs: Tensors, count: int | None) -> Any:
        """Return a copy of the rule's output, in the structure of the first member's."""
        member = self.layout.members[0]
        rows = (0, ...) if member.wraps_output else slice(count)
        leaves = [to_array(outputs[name][rows]).copy() for name in member.output.tensors]
        return rebuild(member.output.structure, leaves)

    def _call_last_function(self, value: Any, items: RecordArguments) -> Any:
        name = self.options.last_function
        argument = self._make_argument([items])
        result = self._call(name, self._last_function, value, argument, params=items.params, is_first=False)
        if items.count > 1:
            check_row_order(result, items.count)
        return result


@contextmanager
def _blaming_rows(unfit: EnsembleError) -> Iterator[None]:
    """Raise any exception of the block as the error of the rows that did not fit."""
    try:
        yield
    except Exception as error:  # the user's models may raise anything
        raise type(unfit)(f"{unfit}; the original model fails too, with {summarize_error(error)}") from error


def _replace_none(arguments: Any) -> Array | None:
    """Return an array or nested lists of numbers and None as floats, or None if the arguments are anything else."""
    if not isinstance(arguments, list | np.ndarray):
        return None
    with suppress(ValueError):  # the lists are ragged
        values = np.array(arguments, object)
        present = [value for value in values.flat if value is not None]
        if len(present) < values.size and all(isinstance(value, Real | np.bool_) for value in present):
            return values.astype(np.float64)
    return None


def _view_columns(items: RecordArguments, names: Sequence[str | int]) -> Items:
    with convert_errors("Functions", is_reading_item=True):
        return items.view_columns(names)


def _group_by_member(outputs: Tensors) -> dict[str, dict[str, Array]]:
    by_member: dict[str, dict[str, Array]] = {}
    for name in filter(is_member_output, outputs):
        output, _, member = name.partition("@")
        by_member.setdefault(member, {})[output] = outputs[name]
    return by_member


def name_member_results(results: Tensors, member: str | None) -> Tensors:
    """Return the results of `postprocess` as those of one member, or unchanged as those of the ensemble."""
    if member is None:
        return results
    return {format_member_output(name, member): values for name, values in results.items()}


@dataclass(frozen=True)
class ColumnCopy:
    """The columns of the record that form each input tensor of a member."""

    sources: Mapping[str, Sequence[Column]]

    @staticmethod
    def find(record: Record, function: FunctionLayout) -> ColumnCopy | None:
        """Return the copy, or None if there is a function, or if a DataFrame may change a value."""
        leaves = function.arguments.leaves
        if function.selection is None or [leaf.form for leaf in leaves] != [Form.FRAME]:
            return None
        by_name = {column.name: column for column in record.columns}
        sources = {}
        for tensor, targets in group_by_tensor(leaves[0].columns).items():
            if not all(_is_unchanged(by_name.get(target.name), target) for target in targets):
                return None
            sources[tensor] = [by_name[target.name] for target in targets]
        return ColumnCopy(sources)

    def apply(self, tensors: Tensors) -> dict[str, Array] | None:
        """Return the member's inputs, or None if a text is invalid. The DataFrame's conversion then names it."""
        rows = {}
        for tensor, columns in self.sources.items():
            values = np.stack([tensors[column.tensor][:, column.position] for column in columns], axis=1)
            if not tensor.endswith(NUMBERS_SUFFIX) and not _has_valid_texts(values):
                return None
            rows[tensor] = values
        return rows


def _is_unchanged(source: Column | None, target: Column) -> bool:
    if source is None or source.type is not target.type:
        return False
    if source.tensor.endswith(NUMBERS_SUFFIX):
        return target.tensor.endswith(NUMBERS_SUFFIX) and source.dtype in _EXACT_NUMBER_DTYPES
    keeps_every_text = source.dtype in _TEXT_DTYPES or source.extends_categories
    return source.type is ColumnType.TEXT and keeps_every_text


def _has_valid_texts(values: Array) -> bool:
    try:
        return "\0" not in b" ".join(values.ravel().tolist()).decode()
    except (TypeError, UnicodeError):  # TypeError: the texts are `str`, which only a caller in Python passes
        return False
