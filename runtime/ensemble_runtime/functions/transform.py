"""What all variants of the transform Functions share: loading the user's code, calling it, and running its records."""

from __future__ import annotations

import threading
import zipfile
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.config.transforms.functions import FUNCTIONS_ROLE, FunctionsOptions
from ensemble_runtime.devices.placement import apply_placement
from ensemble_runtime.functions.archive import PLACEMENT_KEY, read_archive, read_layout
from ensemble_runtime.functions.layout import CLASSES_KEY, EnsembleLayout
from ensemble_runtime.functions.records import Items
from ensemble_runtime.functions.result_writer import ResultWriter
from ensemble_runtime.functions.row_order import PermutedRowsError
from ensemble_runtime.functions.rows import RowCodec
from ensemble_runtime.functions.sent_records import RecordReader, SentItem
from ensemble_runtime.transforms.base import (
    InvalidItemError,
    Tensors,
    Transform,
    TransformContext,
    TransformError,
)
from ensemble_runtime.transforms.checks import convert_errors
from ensemble_runtime.transforms.records import RecordTransform, RunContext

_MAX_MESSAGE_CHARACTERS = 1000


class _RejectedByFunctionError(InvalidItemError):
    """A preprocessing function raised a `ValueError`. The item may be at fault, but so may the function."""

    logs_traceback = True


class SavedFunctions(Transform[FunctionsOptions]):
    """Holds the content of the file `functions`."""

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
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
        self._last_function = self._objects[options.last_function]
        self._rows = RowCodec(self.layout, context.parts.inputs, self._objects.get(CLASSES_KEY, ()))
        self._results = ResultWriter(context.items.outputs, options)

    def _read_objects(self, root: zipfile.Path) -> Mapping[str, Any]:
        return read_archive(root, threads=1)[1]

    def _call(self, name: str, function: Callable[..., Any], *arguments: Any, is_reading_item: bool = False) -> Any:
        """Call the user's code, and raise its exceptions as `InvalidItemError` or `TransformError`."""
        try:
            with self.turn, apply_placement(self._objects[PLACEMENT_KEY]):
                return function(*arguments)
        except (InvalidItemError, PermutedRowsError):
            raise
        except (Exception, SystemExit) as error:  # the user's code may raise anything
            if is_reading_item and isinstance(error, ValueError):
                # A validation library names the fields in the later lines of its message.
                message = " ".join(str(error).split())[:_MAX_MESSAGE_CHARACTERS]
                raise _RejectedByFunctionError(f"function '{name}' raised {type(error).__name__}: {message}") from error
            raise TransformError(f"function '{name}' raised {summarize_error(error)}") from error

    def _make_argument(self, items: Items, function: str) -> Any:
        try:
            return items.make_frame() if self.layout.takes_frames else items.make_record(function)
        except ValueError as error:  # the gateway does not check the values within JSON
            raise InvalidItemError(str(error)) from error


class SavedRecordFunctions(SavedFunctions, RecordTransform):
    """Reads the items of record functions."""

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        optional_keys = context.ensemble and context.ensemble.serving.optional_columns
        self._reader = RecordReader(self.layout.record, context.items.inputs, optional_keys or ())

    @abstractmethod
    def _run(self, records: Sequence[Items], context: RunContext) -> list[Tensors]:
        """Return the results of some records."""

    def run_records(self, items: Sequence[Tensors], context: RunContext) -> list[Tensors]:
        """See `RecordTransform.run_records`. A record on which the code fails is tried as a table would hold it."""
        records = list(map(self._reader.read, items))
        while True:
            try:
                with convert_errors("Functions"):
                    return self._run(records, context)
            except (InvalidItemError, TransformError) as error:
                completed = _complete_record(records, error)
            finally:
                for record in records:
                    record.close()
            records = [completed]


def _complete_record(records: Sequence[Items], error: InvalidItemError | TransformError) -> SentItem:
    """Return the record for a further attempt, or raise the error of its request."""
    record = records[0]
    if len(records) > 1 or not isinstance(record, SentItem):
        raise error
    # With a `ValueError`, a function rejects the null on purpose.
    completed = record.complete(keeps_none=isinstance(error, _RejectedByFunctionError))
    if completed is not None:
        return completed
    explained = record.explain_failure(error)
    if explained is None:
        raise error
    explained.logs_traceback = error.__cause__ is not None
    raise explained from error
