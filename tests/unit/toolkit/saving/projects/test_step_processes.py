"""The process of a step reports why it has ended."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest

from ensemblectl.saving.errors import ReproductionError
from ensemblectl.saving.project.build import describe_failure_with_members
from ensemblectl.saving.project.processes import CrashError, run_step, start_step


@pytest.mark.lengthy
def test_crash_shows_its_traceback_although_the_project_has_replaced_stderr() -> None:
    code = "import io, sys; print('loading', file=sys.stderr); sys.stderr = io.StringIO(); raise KeyError('fold')"

    with pytest.raises(CrashError, match=r"(?s)exited with code 1.*loading.*KeyError: 'fold'"):
        run_step(exec, code)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("code", "shown"),
    [
        ("import sys; sys.argv = ['infer.py']; raise KeyError('fold')", "KeyError: 'fold'"),
        ("import os\ndef load_fold(): os.abort()\nload_fold()", "in load_fold"),
    ],
)
def test_crash_shows_its_traceback_after_the_import_and_in_compiled_code(code: str, shown: str) -> None:
    with pytest.raises(CrashError, match=shown):
        run_step(exec, code)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("crash", "cause"), [("raise KeyError('fold')", "KeyError: 'fold'"), ("os.abort()", "in export_fold")]
)
def test_report_keeps_the_cause_of_a_crash_with_members(crash: str, cause: str) -> None:
    code = f"print('loading ' * 100, flush=True)\ndef export_fold(): import os; {crash}\nexport_fold()"
    with pytest.raises(CrashError) as failure:
        run_step(exec, code)

    assert describe_failure_with_members(failure.value).endswith(cause)


@pytest.mark.lengthy
def test_error_keeps_the_class_that_decides_about_a_second_attempt() -> None:
    with pytest.raises(ReproductionError, match="differs"):
        run_step(exec, f"from {ReproductionError.__module__} import *; raise ReproductionError('differs')")


@pytest.mark.lengthy
@pytest.mark.parametrize(("policy", "spins"), [(None, "3000"), ("ACTIVE", None)])
def test_openmp_spins_briefly_unless_the_user_has_chosen(policy, spins, monkeypatch) -> None:
    """On busy cores, the default made a record of a small project take 0.6 s instead of 0.03."""
    monkeypatch.delenv("GOMP_SPINCOUNT", raising=False)
    monkeypatch.delenv("OMP_WAIT_POLICY", raising=False)
    if policy is not None:
        monkeypatch.setenv("OMP_WAIT_POLICY", policy)

    assert run_step(os.getenv, "GOMP_SPINCOUNT") == spins


@pytest.mark.lengthy
def test_started_step_ends_if_it_never_gets_its_argument() -> None:
    children = Path(f"/proc/self/task/{threading.get_native_id()}/children")
    before = set(children.read_text().split())
    with start_step(exec):
        (pid,) = set(children.read_text().split()) - before

    assert not Path("/proc", pid).exists()
