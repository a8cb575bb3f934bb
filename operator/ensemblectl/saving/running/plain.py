"""Runs the ensemble as plain Python: the user's functions and models, on the user's own values."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas

from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.functions.inputs.record_arguments import is_null, select_arguments
from ensemble_runtime.programs.functions.layout import Call, Form, Structure
from ensemble_runtime.programs.functions.results.conversion import split_result
from ensemble_runtime.programs.functions.structures import find_form, flatten_arguments, rebuild
from ensemble_runtime.programs.functions.tensors.calls import call_model
from ensemble_runtime.programs.functions.tensors.values import has_names
from ensemblectl.saving.errors import LastFunctionError, SaveError, TupleResultError, UnsendableError
from ensemblectl.saving.reading.definition import Definition, Function, Kind, LiveModel
from ensemblectl.saving.reading.plain_results import Result
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.prober import Prober

_SPARSE_ROW_VALUES = 8192


@dataclass(frozen=True)
class Flat:
    """A model's arguments or its output, as arrays and tables with the structure around them."""

    structure: Structure
    leaves: Sequence[Any]

    def copy_value(self) -> Any:
        """Return the whole value as a copy, because the user's code may modify it."""
        return rebuild(self.structure, map(copy_leaf, self.leaves))

    @property
    def has_rows(self) -> bool:
        """Whether it consists of arrays whose first axes have one length, which is not 0."""
        counts = {np.shape(leaf)[:1] for leaf in self.leaves}
        return len(counts) == 1 and counts.isdisjoint({(), (0,)}) and not self.structure.has_objects

    @property
    def is_empty(self) -> bool:
        """Whether it consists of arrays without rows."""
        return {np.shape(leaf)[:1] for leaf in self.leaves} == {(0,)}

    @property
    def rows(self) -> int:
        """The number of rows of a model's arguments. Without a batch axis, they are one row."""
        return int(np.shape(self.leaves[0])[0]) if self.has_rows else 1

    def has_count(self, count: int) -> bool:
        """Return whether each array of an output has so many rows."""
        return all(values.shape[:1] == (count,) for values in self.leaves)

    def take_rows(self, rows: Sequence[int]) -> Flat:
        """Return some rows of each leaf."""
        return Flat(self.structure, [_take_leaf_rows(leaf, list(rows)) for leaf in self.leaves])


def _take_leaf_rows(leaf: Any, rows: list[int]) -> Any:
    if find_form(leaf) is Form.LIST:
        return [leaf[row] for row in rows]
    return leaf.iloc[rows] if is_table(leaf) else leaf[rows]


@dataclass(frozen=True)
class EnsembleRun:
    """One call of the whole ensemble."""

    sample: Sample
    arguments: Sequence[Flat]
    """The result of each preprocessing function."""
    outputs: Mapping[str, Flat]
    """By the user's name of each member."""
    results: Sequence[Result]
    """For each record. It is empty without a combine function."""
    later_rounds: Sequence[EnsembleRun] = ()
    """With `predict`: further calls of the members for the same records, without results."""

    @property
    def rows(self) -> int:
        """The most rows that a member has received."""
        return max(flat.rows for flat in self.arguments)

    @property
    def has_rows(self) -> bool:
        """Whether all arguments have a batch axis."""
        return all(flat.has_rows for flat in self.arguments)

    @property
    def is_empty(self) -> bool:
        """Whether some member has received no rows."""
        return any(flat.is_empty for flat in self.arguments)

    @property
    def size(self) -> int:
        """About the bytes of its arrays."""
        result_bytes = sum(values.nbytes for result in self.results for values in result.values())
        return result_bytes + measure_flats([*self.arguments, *self.outputs.values()])


def measure_flats(flats: Iterable[Flat]) -> int:
    """Return about the bytes of some arguments or outputs."""
    return sum(_measure_bytes(leaf) for flat in flats for leaf in flat.leaves)


def _measure_bytes(leaf: Any) -> int:
    if find_form(leaf) is Form.SPARSE:  # it travels in rows of a fixed size
        return int(leaf.shape[0] * min(leaf.shape[-1], _SPARSE_ROW_VALUES) * leaf.dtype.itemsize + leaf.data.nbytes)
    if find_form(leaf) is Form.FRAME:
        return int(leaf.size) * np.dtype(np.float64).itemsize
    return getattr(leaf, "nbytes", 0)


def is_table(leaf: Any) -> bool:
    """Return whether a leaf is a DataFrame or a Series."""
    return find_form(leaf) in (Form.FRAME, Form.SERIES)


def copy_leaf(value: Any) -> Any:
    """Return a copy of an array, a tensor, a list or a table, and any other value itself."""
    if find_form(value) is Form.TORCH:
        return value.detach().clone()
    if find_form(value) is Form.SPARSE:
        return value.tocsr(copy=True)  # not every format can be sliced
    return value.copy() if find_form(value) is not None and hasattr(value, "copy") else value


def _copy_cell(value: Any) -> Any:
    """Return a copy of a record's value, which the user's code may modify at any depth."""
    return deepcopy(value) if isinstance(value, Mapping | list | tuple | set | np.ndarray) else copy_leaf(value)


@contextmanager
def _running(subject: str, error_class: type[SaveError] = SaveError) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # the user's code may raise anything
        raise error_class(f"{subject} fails on `data`: {summarize_error(error)}") from error


Watch = Callable[[str], AbstractContextManager[None]]
"""Surrounds a call of the user's code, given its subject in messages."""
CallMember = Callable[[LiveModel, Flat], Flat]
"""Returns a member's output for its arguments."""


def _watch_nothing(subject: str) -> AbstractContextManager[None]:
    return nullcontext()


class PlainEnsemble:
    """Calls the user's code. Each method raises `SaveError` if that fails, or breaks the contract of `save`."""

    def __init__(self, definition: Definition) -> None:
        self.definition = definition
        self.calls: dict[str, Call] = {}
        """The calling convention of each member that has run."""
        self.notes: list[str] = []
        """One warning for each fallback."""
        self.value_reads: dict[str, str] = {}
        """By name, the line at which a network may branch on all rows of its call."""
        self.prober = Prober()
        """Every call on a synthetic input goes through it."""
        self.has_free_outputs = not definition.has_rule and not definition.is_batched
        """Whether a member may return any structure. A rule and a batched function need rows."""
        self.apply_rule: Callable[[Mapping[str, Flat]], Any] | None = None
        """Returns the argument of `postprocess`. It is derived from the first runs, which have no results yet."""
        self.keeps_state = True
        """See `EnsembleLayout.keeps_state`. It is assumed until a probe has ruled it out."""
        self.record_class: type[dict[Any, Any]] = dict
        """A probe replaces it to observe the functions' lookups."""
        self.takes_probes = True
        """False on a GPU, where a synthetic record could fail an assertion, and with it the whole process."""
        self.is_sealed = False
        """Whether the functions must not run again, because they have side effects. The members still may."""
        self.watch_function: Watch = _watch_nothing
        self._last_preprocessed: Sample | None = None
        self._has_only_rows = True
        """Whether all arguments have had a batch axis for the records of `data`."""

    def run(self, sample: Sample) -> EnsembleRun:
        """Run the whole ensemble. Unless the functions are batched, the sample has one record."""
        return self._run_steps(sample, self.predict)

    def run_timed(self, sample: Sample, call_member: CallMember) -> EnsembleRun:
        """Run records of `data`, whose duration sets the time limit of the probes."""
        started = time.monotonic()
        run = self._run_steps(sample, call_member)
        self.prober.slowest_seconds = max(self.prober.slowest_seconds, time.monotonic() - started)
        self._has_only_rows &= run.has_rows or run.is_empty
        return run

    def _run_steps(self, sample: Sample, call_member: CallMember) -> EnsembleRun:
        arguments = self.preprocess(sample)
        outputs = {model.name: call_member(model, arguments[model.function]) for model in self.definition.models}
        if self.definition.combine is None and not self.definition.is_batched:
            for model in self.definition.models:
                _check_single_row(model, arguments[model.function], outputs[model.name])
        self._check_output_rows(outputs, len(sample.records))
        return EnsembleRun(sample, arguments, outputs, self.combine(sample, outputs))

    def run_batch(self, sample: Sample, rows: Sequence[int]) -> EnsembleRun:
        """Run several records at once, even if a server passes single ones.

        Only these rows keep their results, or their outputs if no function follows the members.
        """
        arguments = self.preprocess(sample)
        outputs = {model.name: self.predict(model, arguments[model.function]) for model in self.definition.models}
        if self.definition.combine is not None:
            return EnsembleRun(sample, arguments, outputs, self.combine(sample, outputs, rows))
        if not all(flat.has_count(len(sample.frame)) for flat in outputs.values()):
            raise SaveError("a member does not return one row for each record")
        return EnsembleRun(sample, arguments, {name: flat.take_rows(rows) for name, flat in outputs.items()}, ())

    @contextmanager
    def watching(self, watch: Watch) -> Iterator[None]:
        """Surround each call of a function in the block."""
        self.watch_function = watch
        try:
            yield
        finally:
            self.watch_function = _watch_nothing

    def check_unsealed(self) -> None:
        """Raise `SaveError` if the functions must not run. A probe then counts as one that they do not accept."""
        if self.is_sealed:
            raise SaveError("the functions have side effects, so they do not run again")

    def try_change(self, sample: Sample, changes: Mapping[Any, Any]) -> EnsembleRun | None:
        """Run the first record with some other values, and return None if the code does not accept them."""
        run = self.prober.attempt(lambda: self.run(sample.change_first(changes)))
        has_lost_batch_axis = run is not None and self._has_only_rows and not run.has_rows
        return None if has_lost_batch_axis else run

    def preprocess(self, sample: Sample) -> list[Flat]:
        """Return the result of each preprocessing function."""
        functions = self.definition.functions
        results = [self.call_function(function, sample) for function in functions]
        rows = {function.name: flat.rows for function, flat in zip(functions, results, strict=True)}
        self._check_rows(rows, len(sample.records))
        self._last_preprocessed = sample
        return results

    def call_function(self, function: Function, sample: Sample) -> Flat:
        """Return the result of one preprocessing function."""
        subject = f"function '{function.name}'"
        self.check_unsealed()
        self._last_preprocessed = None
        with _running(subject):
            if function.function is None:
                value = select_arguments(sample.frame, function.selection or ())
            else:
                argument = self.make_argument(sample)
                with self.watch_function(subject):
                    value = function.function(argument)
        flat = _flatten(function, value)
        if self.definition.is_batched and not flat.has_rows:
            raise SaveError(
                f"{subject}: with batched=True, expected arrays or tables with one row for each record; for any other "
                "result, write the functions for one record, and omit `batched`"
            )
        return flat

    def predict(self, model: LiveModel, arguments: Flat) -> Flat:
        """Return one member's output."""
        with _running(f"member '{model.name}'"):
            if model.name in self.calls:
                output = self._call_model(model, arguments)
            else:
                output = self._make_first_call(model, arguments)
        if not output.leaves and not self.has_free_outputs:
            raise SaveError(f"member '{model.name}' returns no array or tensor")
        return output

    def _call_model(self, model: LiveModel, arguments: Flat) -> Flat:
        call = self.calls[model.name]
        return Flat(
            *call_model(model.model, call, _prepare_arguments(model, arguments), keeps_objects=self.has_free_outputs)
        )

    def _make_first_call(self, model: LiveModel, arguments: Flat) -> Flat:
        """Choose a member's calling convention, and change that only if the member fails with it."""
        call = model.choose_call(_prepare_arguments(model, arguments))
        float_dtype = call.float_dtype if model.preprocess is None else None  # the arguments are then opaque
        # The `predict` of a Keras model returns NumPy, whatever the tensors of its backend are.
        returns_numpy = model.kind is Kind.KERAS and model.method == "predict"
        keeps_types = self.definition.keeps_types and not returns_numpy
        call = call.model_copy(update={"keeps_types": keeps_types, "float_dtype": float_dtype})
        self.calls[model.name] = call
        try:
            return self._call_model(model, arguments)
        except (RuntimeError, AttributeError) as error:
            lacks_gradients = call.is_torch and "grad" in str(error)
            lacks_method = isinstance(error, NotImplementedError) or getattr(error, "name", None) == call.method
            if lacks_gradients:
                changes = {"library": "torch-autograd"}
            elif lacks_method and call.method == "predict_proba":
                changes = {"method": "predict"}
                self.notes.append(f"{model.name}: it does not implement `predict_proba`, so `predict` is served")
            else:
                raise
        self.calls[model.name] = call.model_copy(update=changes)
        return self._call_model(model, arguments)

    def combine(self, sample: Sample, outputs: Mapping[str, Flat], rows: Sequence[int] | None = None) -> list[Result]:
        """Return the result of each record, or only of these rows."""
        awaits_rule = self.definition.has_postprocess and self.apply_rule is None
        if self.definition.combine is None or awaits_rule:
            return []
        self.check_unsealed()
        if self.keeps_state and self._last_preprocessed is not sample:
            for function in self.definition.functions:
                self.call_function(function, sample)
        self._last_preprocessed = None  # the function may consume what was kept
        if self.apply_rule is None:
            values = {name: flat.copy_value() for name, flat in outputs.items()}
        else:
            values = self.apply_rule(outputs)
        subject = f"function '{self.definition.last_function}'"
        with _running(subject, LastFunctionError):
            argument = self.make_argument(sample)
            with self.watch_function(subject):
                result = self.definition.combine(values, argument)
        may_be_columns = self.definition.takes_frames and isinstance(result, tuple)
        with _running(subject, TupleResultError if may_be_columns else SaveError):
            by_record = split_result(result, len(sample.frame)) if self.definition.takes_frames else [result]
            wanted = by_record if rows is None else [by_record[row] for row in rows]
            return [Result(value, is_named=has_names(result)) for value in wanted]

    def make_record(self, values: Mapping[Any, Any]) -> dict[Any, Any]:
        """Return a record of a sample as the functions get it."""
        record = self.record_class()
        for name, value in values.items():
            is_omitted = name in self.definition.omitted_keys and is_null(value)
            if not is_omitted:
                record[name] = _copy_cell(value)
        return record

    def make_argument(self, sample: Sample) -> Any:
        """Return the record or the DataFrame of a sample, as a copy."""
        if not self.definition.takes_frames:
            return self.make_record(sample.records[0])
        frame = sample.frame.copy()
        for name, cells in sample.frame.items():
            if cells.dtype == object and pandas.api.types.infer_dtype(cells).startswith(("mixed", "unknown")):
                frame[name] = np.fromiter(map(_copy_cell, cells), object)
        return frame

    def _check_rows(self, rows: Mapping[str, int], records: int) -> None:
        listed = ", ".join(f"{count} from '{name}'" for name, count in rows.items())
        counts = set(rows.values())
        if self.definition.is_batched and counts != {records}:
            raise SaveError(f"with batched=True, a function returns one row for each of its {records}; got {listed}")

    def _check_output_rows(self, outputs: Mapping[str, Flat], records: int) -> None:
        may_be_squeezed = records == 1 and self.definition.combine is None
        if not (self.definition.is_batched and self.definition.has_user_code) or may_be_squeezed:
            return
        for name, flat in outputs.items():
            if not flat.has_count(records):
                raise SaveError(
                    f"member '{name}' does not return one row for each of {records} records; keep its batch axis "
                    "first, or write the functions for one record, and omit `batched`"
                )


def _prepare_arguments(model: LiveModel, arguments: Flat) -> Any:
    value = arguments.copy_value()
    return value if model.preprocess is None else model.preprocess(value)


def _flatten(function: Function, value: Any) -> Flat:
    try:
        structure, leaves = flatten_arguments(value)
    except TypeError as error:
        remedy = "move the step that makes it into the member, as a pipeline or a function"
        raise UnsendableError(f"function '{function.name}': {error}; {remedy}", function.name) from error
    return Flat(structure, [copy_leaf(leaf) for leaf in leaves])  # the function may reuse a buffer


def _check_single_row(model: LiveModel, arguments: Flat, output: Flat) -> None:
    """Reject several rows for a rule. The first axis of the arguments may also be that of channels or nodes."""
    has_same_rows = output.has_rows and output.rows == arguments.rows
    if arguments.rows > 1 and has_same_rows:
        raise SaveError(
            f"a rule combines members and not rows, but '{model.name}' gets {arguments.rows} for one item; pass "
            "`postprocess` with a function that merges them, or give a single row a batch axis with `x[None]`"
        )
