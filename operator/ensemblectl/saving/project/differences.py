"""Explains why a stored copy fails, or gives another result than its project. The usual cause is a file."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from ensemble_runtime.data.tables.json_values import dump_json
from ensemble_runtime.programs.functions.project.scratch import find_original_path
from ensemblectl.saving.errors import ReproductionError
from ensemblectl.saving.packing.audit import receive_audit_events
from ensemblectl.saving.packing.outside import read_database_path, select_user_files
from ensemblectl.saving.project.messages import BuildRequest
from ensemblectl.saving.reading.plain_results import Result, is_json_result
from ensemblectl.util.messages import format_names

_SHOWN_CHARACTERS = 300
_SHOWN_VALUES = 100
_CONTEXT_CHARACTERS = 60
_SHOWN_FILES = 5


class ResultMismatchError(ReproductionError):
    """The copy's result for a record is not the project's."""

    def __init__(self, expected: Result, actual: Result, *, row: int, position: int) -> None:
        """`row` is that of the record in the sample, and `position` that in `data`."""
        project, copy = _shorten_texts(_format_result(expected), _format_result(actual))
        heading = f"the stored copy gives another result than the project for record {position + 1}"
        super().__init__(f"{heading}\n  the project: {project}\n  the copy:    {copy}")
        self.row = row


def _format_result(result: Result) -> str:
    texts = {}
    for name, values in result.items():
        shown = values if values.size <= _SHOWN_VALUES else values.ravel()[:_SHOWN_VALUES]
        texts[name] = str(values.item()) if is_json_result(values) else dump_json(shown.tolist(), allow_nan=True)
    return ", ".join(f"{name}={text}" if result.is_named else text for name, text in texts.items())


def _shorten_texts(first: str, second: str) -> list[str]:
    """Return the part of each text around their first difference."""
    common = len(os.path.commonprefix([first, second]))  # noqa: RUF071 - these are no paths
    start = 0 if common < _SHOWN_CHARACTERS - _CONTEXT_CHARACTERS else common - _CONTEXT_CHARACTERS
    end = start + _SHOWN_CHARACTERS
    shortened = []
    for text in (first, second):
        shortened.append(("..." if start else "") + text[start:end] + ("..." if end < len(text) else ""))
    return shortened


@contextmanager
def explain_by_files(build: BuildRequest) -> Iterator[None]:
    """Observe the import and the run of the copy, and add the files that it opens differently to its error."""
    opened: set[str] = set()

    def handle_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "sqlite3.connect":
            opened.add(os.path.abspath(read_database_path(arguments[0])))  # noqa: PTH100 - it also removes `..`
        elif event == "open" and not isinstance(arguments[0], int) and not arguments[2] & os.O_WRONLY:
            opened.add(os.path.abspath(os.fsdecode(arguments[0])))  # noqa: PTH100

    try:
        with receive_audit_events(handle_event):
            yield
    except ReproductionError as error:
        row = error.row if isinstance(error, ResultMismatchError) else None
        lines = _describe_files(build, opened, row)
        raise ReproductionError("\n".join([str(error), *lines])) from error


def _describe_files(build: BuildRequest, opened: Collection[str], row: int | None) -> Iterator[str]:
    """Without the `row` of the last record, a file that the copy has not tried may belong to a later one."""
    accesses = build.survey.accesses
    tried = {find_original_path(name) for name in opened}
    found = {find_original_path(name) for name in opened if os.path.isfile(name)}  # noqa: PTH113 - any text
    by_project = select_user_files(accesses.read).difference(build.request.sent_files)
    missed = []
    for path in sorted(by_project):
        first_call = min(accesses.history.reads.get(str(path), ()), default=0)
        was_due = str(path) in tried or (row is not None and first_call <= row + 1)
        if was_due and str(path) not in found:
            missed.append(_shorten_path(path, build.request.root))
    # Without the copy's own prefix, these are the files of the machine, which the project has not needed.
    further = select_user_files(found - accesses.read - accesses.written) - {*build.files.values()}
    further = further.difference(build.request.sent_files)
    if missed:
        names = format_names(missed, _SHOWN_FILES)
        yield f"only the project has opened {names}; store a file with --include {missed[0]}"
    if further:
        names = format_names(sorted(_shorten_path(path, build.request.root) for path in further), _SHOWN_FILES)
        yield f"only the copy has opened {names}"
    if row is not None and not missed and not further:
        yield "Python has opened the same files in both; look for a path in a pickle, or a service that has changed"


def _shorten_path(path: Path, root: Path) -> str:
    return str(path.relative_to(root) if path.is_relative_to(root) else path)
