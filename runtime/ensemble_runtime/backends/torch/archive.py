"""Inspects torch archives without importing torch."""

from __future__ import annotations

import importlib
import mmap
import sys
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from ensemble_runtime.errors import ModelInvalidError

Loaded = TypeVar("Loaded")


def list_archive(path: Path) -> list[str]:
    """Return the names of the files in an archive.

    Raises:
        ModelInvalidError: The file is not a zip archive, or is damaged.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            return archive.namelist()
    except (zipfile.BadZipFile, OSError) as error:
        raise ModelInvalidError(
            f"torch cannot read this archive ({error}); it is damaged, or in another format"
        ) from error


def check_script(path: Path) -> None:
    """Check that a file is a TorchScript archive, and not another kind of file that torch saves.

    No deeper inspection is needed, because ``torch.jit.load`` never uses Python's unpickler. Its C++ reader parses
    ``data.pkl`` and builds only tensors, plain values and the classes that the archive's TorchScript code defines.
    That code is compiled, never run by Python. Like any graph, it may call operators that read files.

    Raises:
        ModelInvalidError: The file is not a TorchScript archive. The message names its kind, if that is known.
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


def retry_with_torchvision(path: Path, load: Callable[[], Loaded]) -> Loaded:
    """Call `load`, and retry after importing torchvision if the model uses its operators, such as `nms`.

    Raises:
        ModelInvalidError: The model needs torchvision, which is not installed.
        Exception: Any error of `load`.
    """
    try:
        return load()
    except ModelInvalidError:
        raise
    except Exception as error:
        mentions_torchvision = "torchvision" in str(error) or _contains(path, b"torchvision")
        if "torchvision" in sys.modules or not mentions_torchvision:
            raise
        try:
            importlib.import_module("torchvision")
        except ImportError:
            raise ModelInvalidError("needs operators of torchvision; install that package beside torch") from error
        return load()


def _contains(path: Path, word: bytes) -> bool:
    """Return whether the raw bytes of an archive contain a word. Its list of operators is never compressed."""
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return content.find(word) >= 0
