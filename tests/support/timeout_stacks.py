"""A pytest plug-in that shows where a test of an xdist worker has timed out.

pytest-timeout prints the stacks to stdout and then exits the process. xdist discards the stdout of a worker, and would
report only that the worker has crashed.
"""

from __future__ import annotations

import faulthandler
import os
import sys

import pytest
import pytest_timeout


def pytest_configure(config: pytest.Config) -> None:
    is_worker = hasattr(config, "workerinput")
    if is_worker:
        pytest_timeout.dump_stacks = _dump_stacks_to_stderr


def _dump_stacks_to_stderr(terminal: object) -> None:
    # The test may have replaced `sys.stderr`, as Typer's `CliRunner` does.
    print(f"\nTimeout in {os.environ.get('PYTEST_CURRENT_TEST')}", file=sys.__stderr__, flush=True)
    faulthandler.dump_traceback(sys.__stderr__)
