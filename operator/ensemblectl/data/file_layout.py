"""The conventions by which the files of a folder become items, and by which their results are named."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any

from numpy.typing import NDArray

from ensemble_runtime.errors import DataError
from ensemblectl.data.listing import DataFile

_ANY_SUFFIX = ("",)


@dataclass(frozen=True)
class Item:
    """The files of one prediction."""

    name: str
    """It identifies the item in tables and messages."""
    stem: str
    """The name of its result files, without a suffix. No other item has it."""
    files: tuple[DataFile, ...]
    """One for each input, in the order of the inputs."""


@dataclass(frozen=True)
class Mask:
    """The label of each pixel or voxel."""

    labels: NDArray[Any]
    affine: NDArray[Any] | None = None
    """The matrix that maps indices to positions in millimetres, if the format has one."""


def _take_each_file(files: Sequence[DataFile], input_count: int) -> list[Item]:
    if input_count > 1:
        raise DataError(
            f"--data: the ensemble has {input_count} inputs, and no rule assigns files to them; pass a table "
            "with a column of paths for each"
        )
    stems = [file.name.removesuffix(PurePosixPath(file.name).suffix) for file in files]
    counts = Counter([*stems, *(file.name for file, stem in zip(files, stems, strict=True) if file.name != stem)])
    # The results of a.jpg and a.png must not overwrite each other.
    return [
        Item(file.name, stem if counts[stem] == 1 else file.name, (file,))
        for file, stem in zip(files, stems, strict=True)
    ]


@dataclass(frozen=True)
class FileLayout:
    """How the files of a folder become items, and how the files of their results are named."""

    suffixes: tuple[str, ...] = _ANY_SUFFIX
    """The endings of the input files, in lower case. Other files are reported and skipped."""
    group: Callable[[Sequence[DataFile], int], list[Item]] = _take_each_file
    """Returns the items for the files and the number of inputs. It raises `DataError` if one is incomplete."""
    result_suffixes: Mapping[str, str] = field(default_factory=dict)
    """The ending of a result file by its media type, if it is not the usual one."""
    decode_mask: Callable[[bytes], Mask] | None = None
    """Reads a result file for `verify --expected`, if it is a mask. It raises `ValueError` for an invalid one."""
    input_suffixes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Those of `suffixes` that an ensemble accepts, by the first media type of its input. Default: all of them."""
