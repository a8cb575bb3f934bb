"""Operators that torch has only once another package is imported."""

from __future__ import annotations

import importlib
import mmap
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from ensemble_runtime.errors import ModelInvalidError

Loaded = TypeVar("Loaded")


def retry_with_torchvision(path: Path, load: Callable[[], Loaded]) -> Loaded:
    """Load a torch file whose operators may be torchvision's, e.g. `nms`.

    Raises:
        ModelInvalidError: They are, and the package is not installed.
        Exception: whatever the load raises.
    """
    try:
        return load()
    except ModelInvalidError:
        raise
    except Exception as error:
        named = "torchvision" in str(error) or _contains(path, b"torchvision")
        if "torchvision" in sys.modules or not named:
            raise
        try:
            importlib.import_module("torchvision")
        except ImportError:
            raise ModelInvalidError("needs operators of torchvision; install that package beside torch") from error
        return load()


def _contains(path: Path, word: bytes) -> bool:
    """Whether an archive of torch holds a word where it is not compressed: its list of operators never is."""
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return content.find(word) >= 0
