"""A failed check inside an image names what is missing."""

from __future__ import annotations

import ctypes
import importlib
import subprocess
from collections.abc import Callable

import pytest

from ensemblectl.cluster.push.images.check import diagnose


@pytest.mark.parametrize(
    ("load", "name", "remedy"),
    [(ctypes.CDLL, "libabsent-2.0.so.1", "--base-image"), (importlib.import_module, "absent_module", "trainedWith")],
)
def test_missing_file_is_named_with_its_remedy(load: Callable[[str], object], name: str, remedy: str) -> None:
    with pytest.raises((ImportError, OSError)) as caught:
        load(name)
    log = f"preprocessing: {caught.value}\nthe runtime exited with code 65"

    diagnosis = diagnose(subprocess.CompletedProcess([], 0, "", log))

    assert f" {name};" in diagnosis and remedy in diagnosis
