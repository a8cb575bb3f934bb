"""The process of a step reports why it has ended."""

from __future__ import annotations

import pytest

from ensemblectl.saving.project.processes import CrashError, run_step


@pytest.mark.lengthy
def test_crash_shows_its_traceback_although_the_project_has_replaced_stderr() -> None:
    code = "import io, sys; print('loading', file=sys.stderr); sys.stderr = io.StringIO(); raise KeyError('fold')"

    with pytest.raises(CrashError, match=r"(?s)exited with 1.*loading.*KeyError: 'fold'"):
        run_step(exec, code)
