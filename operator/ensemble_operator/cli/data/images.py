"""Loads a folder of images as input rows."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.client.server import ServedModel, TensorMetadata
from ensemble_operator.cli.options import MEAN_AND_STD, Normalization, PixelRange
from ensemble_runtime.util.tables import DataError

if TYPE_CHECKING:
    from numpy.typing import NDArray


@dataclass(frozen=True)
class ImageFolder:
    """Image files that are decoded once the ensemble's input is known."""

    folder: Path
    files: tuple[Path, ...]

    @property
    def names(self) -> list[str]:
        """The relative file names, in row order."""
        return [str(file.relative_to(self.folder)) for file in self.files]

    def rows(self, server: ServedModel, pixels: PixelRange | None, *, resize: bool) -> dict[str, NDArray[Any]]:
        """Decode the images into the model's only input.

        Args:
            server: The served model.
            pixels: The value range; required for a float input.
            resize: Whether to resize images that do not match the input's shape.

        Raises:
            DataError: The input is not an image, a file is corrupt or has the wrong size, or `pixels` is missing.
        """
        import numpy as np

        if len(server.inputs) != 1:
            raise DataError(f"{self.folder}: images are one input, '{server.model}' takes {len(server.inputs)}")
        (tensor,) = server.inputs
        is_float = np.dtype(tensor.datatype.numpy).kind == "f"
        if pixels is None and is_float:
            raise DataError(
                f"{self.folder}: '{tensor.name}' takes fractions; say what pixels are to be: --pixels 0-1, "
                "--pixels 0-255 or --pixels imagenet (0 to 1, normalised by ImageNet's mean)"
            )
        if not is_float and pixels not in (None, PixelRange.BYTES):
            raise DataError(f"{self.folder}: '{tensor.name}' takes {tensor.datatype.value}; leave out --pixels")
        layout = replace(_infer_layout(tensor, self.folder), max_side=tensor.max_length)
        arrays = [
            layout.array(_load_image(file, layout, resize=resize), pixels or PixelRange.BYTES) for file in self.files
        ]
        if len({array.shape for array in arrays}) == 1:
            return {tensor.name: np.stack(arrays)}
        rows = np.empty(len(arrays), object)
        for index, array in enumerate(arrays):
            rows[index] = array
        return {tensor.name: rows}


def list_images(folder: Path) -> ImageFolder:
    """List the images in a folder and its subfolders, in natural order.

    Raises:
        DataError: Pillow is not installed, or the folder has no images.
    """
    extensions = _import_pillow().registered_extensions()
    files = [
        path
        for path in folder.rglob("*")
        if path.suffix.lower() in extensions
        and not any(part.startswith(".") for part in path.relative_to(folder).parts)
    ]
    if not files:
        raise DataError(f"{folder}: no images in it")
    return ImageFolder(folder, tuple(sorted(files, key=_natural_key)))


def _natural_key(path: Path) -> list[tuple[int, str]]:
    return [(int(part), "") if part.isdecimal() else (-1, part) for part in re.split(r"(\d+)", str(path)) if part]


def _import_pillow() -> Any:
    try:
        from PIL import Image
    except ImportError as error:
        raise DataError("images need a further package: pip install 'ensemblectl[data]'") from error
    return Image


@dataclass(frozen=True)
class _Layout:
    """The colour mode, size and axis order of an image input."""

    mode: str
    height: int
    width: int
    arrange: Callable[[Any], Any]
    max_side: int | None = None
    """Maximum size of a variable side, in pixels."""

    def array(self, image: Any, pixels: PixelRange) -> NDArray[Any]:
        import numpy as np

        values: NDArray[Any] = np.asarray(image)
        if pixels is not PixelRange.BYTES:
            values = values.astype(np.float32) / 255
        if pixels is PixelRange.IMAGENET:
            mean, std = (np.array(x, np.float32) for x in MEAN_AND_STD[Normalization.IMAGENET])
            if self.mode != "RGB":
                raise DataError("--pixels imagenet: expected an ensemble that takes 3 colours")
            values = (values - mean) / std
        arranged: NDArray[Any] = self.arrange(values)
        return arranged


def _infer_layout(tensor: TensorMetadata, folder: Path) -> _Layout:
    """Infer the image layout from an input's shape."""
    match tensor.shape:
        case (3, height, width):
            return _Layout("RGB", height, width, lambda x: x.transpose(2, 0, 1))
        case (height, width, 3):
            return _Layout("RGB", height, width, lambda x: x)
        case (1, height, width):
            return _Layout("L", height, width, lambda x: x[None])
        case (height, width, 1):
            return _Layout("L", height, width, lambda x: x[..., None])
        case (height, width):
            return _Layout("L", height, width, lambda x: x)
        case (size,) if size > 0 and math.isqrt(size) ** 2 == size:
            return _Layout("L", math.isqrt(size), math.isqrt(size), lambda x: x.reshape(-1))
    raise DataError(f"{folder}: '{tensor.name}' of shape {list(tensor.shape)} takes no images")


def _load_image(file: Path, layout: _Layout, *, resize: bool) -> Any:
    """Load an image, apply its EXIF orientation, and convert it to the layout's mode and size."""
    pillow = _import_pillow()
    from PIL import ImageOps

    try:
        with pillow.open(file) as opened:
            if opened.mode.startswith(("I", "F")):
                raise DataError(f"{file}: has more than 8 bits a colour; save it with 8, or as .npy")
            image = ImageOps.exif_transpose(opened).convert(layout.mode)
    except (OSError, ValueError, SyntaxError, pillow.DecompressionBombError) as error:
        raise DataError(f"{file}: {error}") from error
    width, height = image.size
    if all(wanted in (-1, actual) for wanted, actual in ((layout.width, width), (layout.height, height))):
        return _limit_size(image, layout, file, resize=resize)
    if not resize:
        size = " x ".join("any" if x == -1 else str(x) for x in (layout.width, layout.height))
        raise DataError(f"{file}: {width} x {height} pixels, expected {size}; scale it, or give --resize")
    wanted = (width if layout.width == -1 else layout.width, height if layout.height == -1 else layout.height)
    return image.resize(wanted, pillow.Resampling.BILINEAR)


def _limit_size(image: Any, layout: _Layout, file: Path, *, resize: bool) -> Any:
    """Shrink an image that exceeds `maxLength`, keeping its aspect ratio."""
    variable = [side for side, wanted in zip(image.size, (layout.width, layout.height), strict=True) if wanted == -1]
    if layout.max_side is None or max(variable, default=0) <= layout.max_side:
        return image
    width, height = image.size
    if not resize:
        raise DataError(
            f"{file}: {width} x {height} pixels, expected at most {layout.max_side} a side; give --resize, or raise "
            "the input's `maxLength`"
        )
    small = image.copy()
    small.thumbnail((layout.max_side, layout.max_side), _import_pillow().Resampling.BICUBIC)
    return small
