"""What all variants of the transform Functions share: loading the user's code, calling it, and running its records."""

from __future__ import annotations

import os
import threading
import zipfile
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, NamedTuple, cast

from ensemble_runtime.config.transforms.functions import FUNCTIONS_ROLE, PROJECT_ROLE, FunctionsOptions
from ensemble_runtime.data.tables.sent_records import Params
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.devices.placement import apply_placement
from ensemble_runtime.programs.functions.inputs.record_arguments import Items, RecordArguments, join_tensors
from ensemble_runtime.programs.functions.inputs.sent_frames import build_frame
from ensemble_runtime.programs.functions.inputs.sent_records import RecordReader, SentRecord, read_record_layout
from ensemble_runtime.programs.functions.inputs.tables import SentTable
from ensemble_runtime.programs.functions.layout import CLASSES_KEY, EnsembleLayout, Record
from ensemble_runtime.programs.functions.pickled.archive import PLACEMENT_KEY, read_archive, read_layout
from ensemble_runtime.programs.functions.pickled.signatures import has_params, unwrap_function
from ensemble_runtime.programs.functions.process.surroundings import Surroundings
from ensemble_runtime.programs.functions.results.http_errors import read_raised_status
from ensemble_runtime.programs.functions.results.row_order import PermutedRowsError
from ensemble_runtime.programs.functions.results.writer import RecordResult, ResultWriter
from ensemble_runtime.programs.functions.tensors.rows import RowCodec, UnfitValueError
from ensemble_runtime.programs.transforms.base import (
    InvalidItemError,
    Tensors,
    Transform,
    TransformContext,
    TransformError,
    add_batch_axis,
    take_row,
)
from ensemble_runtime.programs.transforms.worker_interface import RecordTransform, RunContext
from ensemble_runtime.util.processes.variables import apply_variables

_MAX_MESSAGE_CHARACTERS = 1000
_AS_SAVED = nullcontext()


class _RejectedByFunctionError(InvalidItemError):
    """A preprocessing function raised a `ValueError`. The item may be at fault, but so may the function."""

    logs_traceback = True


class SavedFunctions(Transform[FunctionsOptions]):
    """Holds the content of the file `functions`."""

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        apply_variables(options.variables, options.required_variables)
        surroundings = Surroundings.from_options(options)
        surroundings.require_external_paths()
        if PROJECT_ROLE not in context.files:
            surroundings.prepare_pickled_writes()
        with zipfile.ZipFile(context.files[FUNCTIONS_ROLE]) as archive:
            root = zipfile.Path(archive)
            self.layout = EnsembleLayout.model_validate_json(read_layout(root, context.files))
            self._objects = self._read_objects(root)
        if options.last_function not in self._objects:
            raise ValueError("the option `postprocess` or `predict` does not match the saved functions; restore it")
        missing = [member.member for member in self.layout.members if member.member not in context.members]
        if options.reads_members and missing:
            subject = f"the {options.last_function} function"
            raise ValueError(f"{subject} needs member '{missing[0]}'; restore it, or save again without it")

        self.turn = threading.RLock()
        self._placement = self._objects[PLACEMENT_KEY]
        self._last_function = self._objects[options.last_function]
        self._rows = RowCodec(self.layout, context.parts.inputs, self._objects.get(CLASSES_KEY, ()))
        self._results = ResultWriter(context.items.outputs, options)
        self._functions_with_params = self._list_functions_with_params()

    def _list_functions_with_params(self) -> set[str]:
        names = set()
        for layout, function in zip(self.layout.functions, self._objects.get("preprocess", ()), strict=False):
            if has_params(unwrap_function(function)):
                names.add(layout.name)
        if has_params(unwrap_function(self._last_function), position=0 if self.options.predict else 1):
            names.add(self.options.last_function)
        return names

    def _read_objects(self, root: zipfile.Path) -> Mapping[str, Any]:
        return read_archive(root, threads=1)[1]

    def _call(self, name: str, function: Callable[..., Any], *arguments: Any, params: Params, is_first: bool) -> Any:
        """Call the user's code, and raise its exceptions as `InvalidItemError` or `TransformError`.

        Args:
            is_first: Whether no other function has accepted the record yet, so that a `ValueError` rejects it.
        """
        try:
            with self.turn, self.apply_placement():
                if params is not None and name in self._functions_with_params:
                    return function(*arguments, params=params)
                return function(*arguments)
        except (InvalidItemError, PermutedRowsError):
            raise
        except (Exception, SystemExit) as error:  # the user's code may raise anything
            status_error = read_raised_status(error)
            if status_error is not None:
                raise status_error from error
            if is_first and isinstance(error, ValueError) and not self._quotes_secret(error):
                # A validation library names the fields in the later lines of its message.
                message = " ".join(str(error).split())[:_MAX_MESSAGE_CHARACTERS]
                raise _RejectedByFunctionError(f"function '{name}' raised {type(error).__name__}: {message}") from error
            raise TransformError(f"function '{name}' raised {summarize_error(error)}") from error

    def apply_placement(self) -> AbstractContextManager[None]:
        """Return the block in which the code's devices are those of this worker."""
        return _AS_SAVED if self._placement is None else apply_placement(self._placement)

    def _quotes_secret(self, error: ValueError) -> bool:
        """A library's `ValueError` may quote the URL or the header with a key, and is then not for the client."""
        secrets = filter(None, map(os.environ.get, self.options.required_variables))
        return any(secret in str(error) for secret in secrets)

    def _make_argument(self, records: Sequence[RecordArguments], *, is_last: bool = False) -> Any:
        """Return the DataFrame of some records of one kind, or else the only record."""
        try:
            if self.layout.takes_frames:
                return _make_frame(self.layout.record, records)
            return records[0].make_record(is_last=is_last)
        except ValueError as error:
            raise InvalidItemError(str(error)) from error
        except RecursionError:
            raise InvalidItemError("the record has too many levels of nesting") from None


def _make_frame(layout: Record, records: Sequence[RecordArguments]) -> Any:
    first = records[0]
    if isinstance(first, SentTable):
        return first.make_frame()
    if not isinstance(first, Items):
        return build_frame(cast(Sequence[SentRecord], records))
    if len(records) == 1:
        return first.make_frame()
    if layout.file_columns or not all(leaf.dtype for leaf in layout.leaves):  # each record owns its files
        import pandas

        return pandas.concat([cast(Items, record).make_frame() for record in records], ignore_index=True)
    return Items(layout, join_tensors(cast(Sequence[Items], records))).make_frame()


class RecordFailure(NamedTuple):
    """The error that ends a request."""

    error: Exception
    record: int | None
    """The position of the record at fault in its request, if that is known."""


class VectorizedResults(NamedTuple):
    """The results of a request to batched preprocessing functions, in the forms that it needs."""

    texts: list[bytes] | None
    tensors: Tensors | None
    """They have a batch axis."""


RequestOutcome = list[RecordResult] | VectorizedResults | RecordFailure
Requests = Sequence[Sequence[RecordArguments]]
"""The records of each request."""


class SavedRecordFunctions(SavedFunctions, RecordTransform):
    """Runs the functions once for each record."""

    shares_calls = False
    """Whether records of several requests gain from running together, and may."""
    calls_members = True
    """Whether the functions may call a member."""
    is_vectorized = False
    """Whether one call of the function takes many records."""

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        optional_keys = context.ensemble and context.ensemble.serving.optional_columns
        self.reader = RecordReader(read_record_layout(self.layout, context), context.items.inputs, optional_keys or ())

    @property
    def has_only_models(self) -> bool:
        """Whether the members get columns of the record, and a rule combines them."""
        return self.options.outputs is None and all(each.selection is not None for each in self.layout.functions)

    @property
    def takes_params(self) -> bool:
        """Whether some function has the argument `params`."""
        return bool(self._functions_with_params)

    @abstractmethod
    def run_requests(self, requests: Requests, context: RunContext) -> Iterator[RequestOutcome]:
        """Yield the outcome of each request. There are several only with `shares_calls`."""

    def find_written_file(self) -> Path | None:
        """See `RecordTransform.find_written_file`."""
        return Surroundings.from_options(self.options).find_written_file()

    def read_tensors(self, item: Tensors) -> Items:
        """Return the record in the inputs of one item, which have no batch axis."""
        return Items(self.layout.record, add_batch_axis(item))

    def run_records(self, items: Sequence[Tensors], context: RunContext) -> list[Tensors]:
        """See `RecordTransform.run_records`."""
        (outcome,) = self.run_requests([list(map(self.read_tensors, items))], context)
        if isinstance(outcome, RecordFailure):
            raise outcome.error
        if isinstance(outcome, VectorizedResults):
            return [take_row(outcome.tensors or {}, row) for row in range(len(items))]
        return [result.tensors or {} for result in outcome]


def describe_failure(error: Exception, record: RecordArguments, position: int | None) -> RecordFailure:
    """Return the failure of a record. It is the client's fault if the record lacks what the sample had."""
    if not isinstance(error, EnsembleError):
        cause = error
        error = TransformError(f"transform Functions failed: {summarize_error(cause)}")
        error.__cause__ = cause
    explained = None
    if isinstance(error, TransformError | _RejectedByFunctionError | UnfitValueError):
        explained = record.explain_failure(error)
    if explained is None:
        return RecordFailure(error, position)
    explained.logs_traceback = error.__cause__ is not None
    explained.__cause__ = error
    return RecordFailure(explained, position)
