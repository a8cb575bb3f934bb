"""`data` may be a Polars DataFrame, whose dtypes the functions then get."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from support.third_party import provide_polars

pytestmark = pytest.mark.slow


def test_polars_code_is_served_like_plain_python(tmp_path):
    command = [provide_polars(), Path(__file__).with_name("polars_notebook.py"), tmp_path]
    finished = subprocess.run(command, capture_output=True, text=True, check=False)
    assert finished.returncode == 0, finished.stderr
