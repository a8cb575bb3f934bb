"""CPU time of reading a CSV file, compared with `pandas.read_csv`."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np
import pandas as pd

from benchmarks.harness.common import Effort, Report, alternate, main, ratio
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.data.tables.parsing import ignore_warning
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemblectl.data.files import TextFormat, find_sources, read_rows
from ensemblectl.data.sources import read_batches

ROWS = 300_000
NAMES = tuple(f"c{i}" for i in range(20))


def stream_rows(file: Path) -> None:
    """Read a file in batches, as `score` does."""
    schema = TableSchema([TensorSpec(name="x", datatype="FP64", shape=(len(NAMES),), columns=NAMES)])
    sources = find_sources(file)
    assert isinstance(sources, list)
    rows = sum(len(batch.rows) for batch, _ in read_batches(sources[0], schema, TextFormat(), ignore_warning))
    assert rows == ROWS


def time_call(function: Callable[[], object]) -> float:
    """Return the CPU seconds of all threads."""
    started = time.process_time()
    function()
    return time.process_time() - started


def compare_readers(label: str, values: np.ndarray, effort: Effort, sep: str = ",", decimal: str = ".") -> list[str]:
    """Return a row of the table, after checking that the values are read exactly."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "rows.csv")
        pd.DataFrame(values, columns=NAMES).to_csv(file, index=False, sep=sep, decimal=decimal)
        np.testing.assert_array_equal(pd.DataFrame(read_rows(file)), values)
        readers: dict[str, Callable[[], object]] = {
            "pandas": partial(pd.read_csv, file, sep=sep, decimal=decimal),
            "whole": partial(read_rows, file),
            "batches": partial(stream_rows, file),
        }
        times = alternate({name: partial(time_call, read) for name, read in readers.items()}, effort.rounds)
    seconds = [f"{median(times[name]):.2f}" for name in readers]
    return [label, *seconds, *(f"{ratio(times[name], times['pandas']):.2f}" for name in ("whole", "batches"))]


def measure_readers(effort: Effort) -> Report:
    """Measure the same numbers in several spellings."""
    generator = np.random.default_rng(0)
    floats = generator.normal(size=(ROWS, len(NAMES)))
    rounded = floats.round(4)
    rows = [
        compare_readers("floats with all digits", floats, effort),
        compare_readers("four decimals", rounded, effort),
        compare_readers("integers", generator.integers(0, 100_000, floats.shape), effort),
        compare_readers("four decimals, 3% empty", np.where(floats > 1.88, np.nan, rounded), effort),
        compare_readers("four decimals after a comma", rounded, effort, sep=";", decimal=","),
    ]
    method = (
        f"CPU seconds to read {ROWS:,} rows of {len(NAMES)} numbers: as a whole, as `predict` does, and in batches, as "
        f"`score` does. pandas {pd.__version__} is told the delimiter and the decimal mark. Medians of {effort.rounds} "
        "alternating runs."
    )
    header = ("cells", "pandas", "whole", "batches", "whole / pandas", "batches / pandas")
    return Report(method, header, rows)


if __name__ == "__main__":
    main(measure_readers, seconds=0, rounds=5)
