"""What kind of archive a torch file is, told from the names inside."""

from __future__ import annotations

import importlib
import mmap
import sys
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from ensemble_runtime.errors import ModelInvalidError


def list_archive(path: Path) -> list[str]:
    """Names of the files in an archive.

    Raises:
        ModelInvalidError: no archive, or a damaged one.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            return archive.namelist()
    except (zipfile.BadZipFile, OSError) as error:
        raise ModelInvalidError(f"no archive that torch can read ({error}): damaged, or of another kind") from error


def check_script(path: Path) -> None:
    """Tell a TorchScript archive from the other things that torch saves.

    It needs no deeper look: ``torch.jit.load`` never enters Python's unpickler. A reader of its own in C++ reads the
    archive's ``data.pkl`` and builds only tensors, plain values and the classes that the archive's TorchScript code
    defines. That code is compiled, never run by Python; like any graph it may call operators that read files.

    Raises:
        ModelInvalidError: no TorchScript archive; the message says what it is, where that can be told.
    """
    names = {name.partition("/")[2] for name in list_archive(path)}
    if "constants.pkl" in names:
        return
    if "archive_format" in names:
        raise ModelInvalidError("this is a torch.export archive; set `model.format: TorchExport`")
    if "data.pkl" in names:
        raise ModelInvalidError(
            "this was pickled by torch.save; expected a file from torch.jit.save or torch.export.save"
        )
    raise ModelInvalidError("not a TorchScript archive; expected a file from torch.jit.save")


# Operators that torch has only once another package is imported.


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
