"""The usual ways to read the clock are detected, and other work with dates is not."""

from __future__ import annotations

import datetime
import logging
import sys
import time
from time import time as read_seconds

import numpy as np
import pandas as pd
import pytest

from ensemble_runtime.programs.verification.clock import ClockWatch

DATES = pd.DataFrame({"today": pd.date_range("2024-01-01", periods=2)})


def get_year():
    return datetime.date.today().year


READERS = {
    "pandas": lambda: pd.Timestamp.today() - DATES["today"],
    "UTC": lambda: datetime.datetime.now(datetime.UTC),
    "word": lambda: pd.to_datetime("now"),
    "NumPy": lambda: np.datetime64("today"),
    "alias": lambda: read_seconds() + 1,
    "argument": lambda read=time.time: read(),
    "callback": lambda: DATES["today"].map(lambda day: get_year() - day.year),
    "branch that is not taken": lambda: time.time() if DATES.empty else 0,
}
OTHERS = {
    "column": lambda: DATES["today"].dt.strftime("%Y"),
    "parsing": lambda: pd.to_datetime(["March 3, 2024"]),
    "logging": lambda: logging.getLogger(__name__).warning("a record has a time"),
    "timer": lambda: time.perf_counter() + 1,
}


@pytest.mark.parametrize("name", [*READERS, *OTHERS])
def test_only_code_that_reads_the_clock_is_reported(name):
    function = (READERS | OTHERS)[name]
    function()  # lazy imports
    profiler = sys.getprofile()
    watch = ClockWatch()

    with watch.observe():
        function()

    assert watch.has_read_clock == (name in READERS)
    assert sys.getprofile() is profiler


@pytest.mark.parametrize("name", ["installed.py", "own.py"])
def test_import_of_a_package_outside_site_packages_is_ignored(tmp_path, name):
    (tmp_path / "acme-1.dist-info").mkdir()
    (tmp_path / "acme-1.dist-info/RECORD").write_text("installed.py,,\n")
    code = compile("import time; started = time.time()", tmp_path / name, "exec")
    watch = ClockWatch()

    with watch.observe(ignores_packages=True):
        exec(code, {"__name__": "acme"})

    assert watch.has_read_clock == (name == "own.py")
