"""Decides whether a live function is better saved from its source."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace
from pathlib import Path

from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.arguments import Arguments
from ensemblectl.saving.observing.predict.programs import ProgramCopy
from ensemblectl.saving.observing.predict.reference import Reference, run_watched
from ensemblectl.saving.packing.capture.findings import Captures
from ensemblectl.saving.packing.capture.outside import record_opened_files
from ensemblectl.saving.project.messages import Request
from ensemblectl.saving.running.prober import silence_output
from ensemblectl.util.messages import format_names

_TRIED_RECORDS = 4


def find_pickling_obstacle(arguments: Arguments) -> str | None:
    """Return why a pickle cannot hold all that the function needs, or None.

    The copy's caches are empty, so it also opens the files that the live function has read earlier.
    """
    definition = arguments.definition
    assert definition.combine is not None
    captures = Captures(arguments.included)
    with silence_output():
        try:
            program = ProgramCopy(definition.combine, definition.models, widens_halves=False, captures=captures)
        except Exception as error:  # loading runs the methods of the user's objects
            return str(error).removeprefix("function 'predict': ").partition("; ")[0]
        if credentials := captures.list_credentials():
            return f"its pickle would hold {format_names(credentials)}"
        try:
            with record_opened_files(captures.files):
                for row in range(min(_TRIED_RECORDS, len(arguments.sample.records))):
                    run_watched(definition, program.call, arguments.sample.take([row]), arguments.ledger)
                    if arguments.ledger.has_side_effects:
                        break
        except SaveError as error:
            return f"from its pickle, {error}"
    files = captures.list_files(arguments.sample.records)
    return f"it opens {format_names(Path(file).name for file in files)}" if files else None


def reserve_surveyed_rows(request: Request, arguments: Arguments, live: Reference) -> Request:
    """Divide the last runs of a function with side effects between the survey and the step after it.

    Raises:
        SaveError: Too few records are left.
    """
    ledger = arguments.ledger
    rows = ledger.select_rows(arguments.sample, range(len(live.results)), at_least=2)[1::2]
    surveyed = replace(request, ledger=deepcopy(ledger), surveyed_rows=rows)
    ledger.count_run(arguments.sample.take(rows))  # the survey's own count is lost if it fails
    return surveyed
