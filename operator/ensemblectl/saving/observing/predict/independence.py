"""Finds out whether the other records of a batch can change the result of a batched `predict`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import reduce
from typing import Any

from ensemble_runtime.checks.tolerances import FP32
from ensemble_runtime.data.tables.frames import get_null
from ensemble_runtime.programs.functions.layout import Record
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.fallbacks.odd_records import NEW_TEXT, respell_date
from ensemblectl.saving.observing.independence import describe_dependence
from ensemblectl.saving.observing.predict.ensemble import PredictEnsemble
from ensemblectl.saving.observing.predict.results import compare_results
from ensemblectl.saving.reading.sample import Sample, list_free_texts
from ensemblectl.saving.running.plain import Run
from ensemblectl.saving.tensors.probes import MAX_PROBED_COLUMNS

_BATCH_RECORDS = 64
_NEIGHBOURS = 8


def check_batches(plain: PredictEnsemble, runs: Sequence[Run], record: Record) -> list[Run]:
    """Return the run of a batch, or none. If only an odd record changes its neighbours, a server passes single ones.

    Raises:
        SaveError: The records of `data` get other results together than alone.
    """
    if plain.is_sealed:
        _pass_single_records(plain, "its side effects allow no check that the records of a batch are independent")
        return []
    if len(runs) < 2:
        raise SaveError("data: batched=True needs several records, which show whether rows depend on each other")
    together = _run_together(plain, runs[:_BATCH_RECORDS])
    if together is None:
        raise describe_dependence("function 'predict'")

    first = runs[0].sample
    for changes in _list_odd_values(first, record):
        odd = plain.try_change(first, changes)
        if odd is None or not plain.prober.attempt(_differs_together, plain, [odd, *runs[:_NEIGHBOURS]]):
            continue
        name = next(iter(changes))
        _pass_single_records(
            plain, f"an unusual value of '{name}' changes its results for the other records of a batch"
        )
        break
    return [together]


def _pass_single_records(plain: PredictEnsemble, cause: str) -> None:
    assert plain.definition.predict is not None
    layout = plain.definition.predict.model_copy(update={"runs_alone": True})
    plain.definition = replace(plain.definition, predict=layout)
    plain.notes.append(f"function 'predict' gets one record at a time, which is slower, because {cause}")


def _run_together(plain: PredictEnsemble, runs: Sequence[Run]) -> Run | None:
    """Return the run of these records as one batch, or None if that changes a result."""
    together = plain.trace(reduce(Sample.append, [run.sample for run in runs]), None)
    differing, _ = compare_results([run.results[0] for run in runs], together.results, FP32)
    return None if differing else together


def _differs_together(plain: PredictEnsemble, runs: Sequence[Run]) -> bool:
    return _run_together(plain, runs) is None


def _list_odd_values(sample: Sample, record: Record) -> Iterator[dict[Any, Any]]:
    for column in list_free_texts(record)[:MAX_PROBED_COLUMNS]:
        for text in (*respell_date(sample.records[0][column.name]), NEW_TEXT):
            yield {column.name: text}
    for column in record.columns[:MAX_PROBED_COLUMNS]:
        yield {column.name: get_null(column)}
