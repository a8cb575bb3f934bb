"""Loads a folder of images as input rows."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from ensemble_runtime.errors import DataError
from ensemble_runtime.util.filesystems import natural_key
from ensemble_runtime.util.images.image_files import open_image
from ensemble_runtime.util.images.layouts import infer_layout
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.readers.formats import import_pillow
from ensemblectl.util.choices import PixelRange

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
        decoder = ImageDecoder(server, pixels, resize=resize, source=str(self.folder))
        return decoder.decode((file, str(file)) for file in self.files)


class ImageDecoder:
    """Decodes image files into a model's only input; see `ImageFolder.rows`."""

    def __init__(self, server: ServedModel, pixels: PixelRange | None, *, resize: bool, source: str) -> None:
        if len(server.inputs) != 1:
            raise DataError(f"{source}: images require one input, but '{server.model}' has {len(server.inputs)}")
        (tensor,) = server.inputs
        is_float = tensor.datatype.fractions
        if pixels is None and is_float:
            raise DataError(
                f"{source}: input '{tensor.name}' is float; give its value range: --pixels 0-1, "
                "--pixels 0-255 or --pixels imagenet (0 to 1, normalised by ImageNet's mean)"
            )
        if not is_float and pixels not in (None, PixelRange.BYTES):
            raise DataError(f"{source}: input '{tensor.name}' is {tensor.datatype.value}; remove --pixels")
        layout = infer_layout(tensor.shape, tensor.max_length)
        if layout is None:
            raise DataError(f"{source}: input '{tensor.name}' of shape {list(tensor.shape)} cannot hold an image")
        self._name, self._layout, self._pixels, self._resize = tensor.name, layout, pixels or PixelRange.BYTES, resize

    def decode(self, files: Iterable[tuple[Path | IO[bytes], str]]) -> dict[str, NDArray[Any]]:
        """Decode files, each with its name for messages. Images of different sizes become an array of arrays."""
        import numpy as np

        arrays = []
        for file, source in files:
            with open_image(file, source) as image:
                if not self._resize:
                    self._layout.check_size(image.size, source)
                arrays.append(self._layout.convert(image, self._pixels))
        is_uniform = len({array.shape for array in arrays}) == 1
        return {self._name: np.stack(arrays) if is_uniform else np.fromiter(arrays, object)}


def list_images(folder: Path) -> ImageFolder:
    """List the images in a folder and its subfolders, in natural order.

    Raises:
        DataError: Pillow is not installed, or the folder has no images.
    """
    extensions = import_pillow().registered_extensions()
    files = []
    for path in folder.rglob("*"):
        if path.suffix.lower() not in extensions:
            continue
        is_hidden = any(part.startswith(".") for part in path.relative_to(folder).parts)
        if not is_hidden:
            files.append(path)
    if not files:
        raise DataError(f"{folder}: the folder has no images")
    return ImageFolder(folder, tuple(sorted(files, key=natural_key)))
