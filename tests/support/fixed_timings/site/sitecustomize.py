"""Each engine that passes verification wins autotuning, and a member's time in `optimize` depends on its precision."""

import importlib
import os
from dataclasses import replace

from ensemble_runtime.util import cpu_features

# The programs set this before they import numpy, which now happens here. They must not find it already set.
is_blas_limited = "OPENBLAS_NUM_THREADS" in os.environ
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
importlib.import_module("numpy")
if not is_blas_limited:
    del os.environ["OPENBLAS_NUM_THREADS"]

if "ENSEMBLES_TEST_HIDE_CPU_FLAGS" in os.environ:
    cpu_features.read_cpu_flags = frozenset

from ensemble_runtime.models.engines import autotune  # noqa: E402

autotune.time_calls = lambda *_: [2.0, 1.0]  # before other modules import it by name

from ensemblectl.checking.tuning import trials  # noqa: E402

FP32_SECONDS_PER_ROW = 1e-3
SPEEDUPS = {"BF16": 1.5, "INT8": 3.0}
run_trial = trials._run_trial


def run_trial_in_fixed_time(config, folder, trial, device, on_rows):
    result = run_trial(config, folder, trial, device, on_rows)
    seconds_per_row = FP32_SECONDS_PER_ROW / SPEEDUPS.get(trial.member.precision, 1.0)
    return replace(result, seconds=len(trial.rows) * seconds_per_row)


trials._run_trial = run_trial_in_fixed_time
