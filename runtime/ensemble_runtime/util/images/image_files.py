"""Opens image files with Pillow, and reads what it does not report reliably: the bit depth and the orientation."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import IO, Any

from ensemble_runtime.errors import DataError

Size = tuple[int, int]
"""Width and height in pixels."""
Box = tuple[float, float, float, float]
"""Left, top, right and bottom in pixels."""

_ORIENTATION = 274
_TIFF_WIDTH = 256
_TIFF_HEIGHT = 257
_TIFF_BITS = 258
_TIFF_TILE_WIDTH = 322
_TIFF_TILE_HEIGHT = 323
_MAX_PADDED_TILE_SIDE = 4096
_TRANSPOSITIONS = {
    2: "FLIP_LEFT_RIGHT",
    3: "ROTATE_180",
    4: "FLIP_TOP_BOTTOM",
    5: "TRANSPOSE",
    6: "ROTATE_270",
    7: "TRANSVERSE",
    8: "ROTATE_90",
}
"""Pillow's operation for each EXIF orientation. From 5 on, they swap width and height."""
_MIRRORED_HORIZONTALLY = (2, 3, 6, 7)
_MIRRORED_VERTICALLY = (3, 4, 7, 8)
"""The orientations that move the end of a stored axis to the left, and to the top."""
_PNG_SIGNATURE = b"\x89PNG\r\n\x1a\n"
_PNG_ORIENTATION_CHUNKS = (b"eXIf", b"tEXt", b"zTXt", b"iTXt")
_MAX_PNG_CHUNKS = 2**14
_MAX_PNG_TEXTS = 32
_JPEG_SIGNATURE = b"\xff\xd8"
_JPEG_METADATA_MARKERS = range(0xFFE1, 0xFFEE)
"""APP1 to APP13. APP0 and APP14 determine the colour space."""
_JPEG_START_OF_SCAN = 0xFFDA
_JPEG_XMP = b"http://ns.adobe.com/xap/1.0/\0"
_MAX_JPEG_SEGMENTS = 2**10
_HEADER_BYTES = 2**16
_DECODER_ERRORS = (OSError, ValueError, SyntaxError, TypeError, LookupError, ArithmeticError, EOFError, RuntimeError)
"""The exceptions that Pillow's plug-ins raise for damaged files."""


@dataclass(frozen=True, slots=True)
class ImageFile:
    """An image whose pixels are not decoded yet.

    Attributes:
        size: Its size once it is upright.
    """

    _image: Any
    _orientation: int
    size: Size

    @property
    def is_jpeg(self) -> bool:
        """Whether it is a JPEG file, which can be decoded at a reduced size."""
        return self._image.format in ("JPEG", "MPO")

    def decode_reduced(self, minimum: Size) -> tuple[Any, Box]:
        """Decode a JPEG at 1/2, 1/4 or 1/8 of its size, but at least `minimum`. Other formats keep their size.

        Returns:
            The upright Pillow image, and the area that the picture covers in it. The decoder rounds each side up, so
            the pixels along two edges may be covered only in part.
        """
        is_transposed = self._orientation >= 5
        draft = self._image.draft(None, minimum[::-1] if is_transposed else minimum)
        image = self.decode()
        if draft is None:
            return image, (0, 0, image.width, image.height)
        _, (_, _, width, height) = draft
        if is_transposed:
            width, height = height, width
        left = image.width - width if self._orientation in _MIRRORED_HORIZONTALLY else 0
        top = image.height - height if self._orientation in _MIRRORED_VERTICALLY else 0
        return image, (left, top, left + width, top + height)

    def decode(self) -> Any:
        """Return the upright Pillow image. `ImageOps.exif_transpose` would fail on any malformed EXIF tag."""
        from PIL import Image

        self._image.load()
        if self._orientation == 1 or self._image.format == "TIFF":  # the TIFF decoder has applied it
            return self._image
        return self._image.transpose(Image.Transpose[_TRANSPOSITIONS[self._orientation]])


@contextmanager
def open_image(file: Path | IO[bytes], source: str, formats: tuple[str, ...] | None = None) -> Iterator[ImageFile]:
    """Open an image without decoding its pixels. Malformed metadata is ignored.

    Args:
        file: The image.
        source: The file's name in messages.
        formats: The accepted formats, by Pillow's names; by default all.

    Raises:
        DataError: The image is corrupt, which may only show when the block decodes it, or is not an 8-bit image.
    """
    from PIL import Image, UnidentifiedImageError

    try:
        content = file.read_bytes() if isinstance(file, Path) else file.read()
        metadata: dict[Any, Any] = {}
        if content.startswith(_PNG_SIGNATURE):
            content, metadata = _split_png(content)
        elif content.startswith(_JPEG_SIGNATURE):
            content, metadata = _split_jpeg(content)
        with Image.open(BytesIO(content), formats=formats) as image:
            if _has_deep_pixels(image, content[:_HEADER_BYTES]):
                raise DataError(f"{source}: got more than 8 bits per channel; save it with 8 bits, or as a .npy array")
            if _has_oversized_tiles(image):
                raise DataError(f"{source}: its TIFF tiles are far larger than the image; save it without tiles")
            image.info.update(metadata)
            orientation = _read_orientation(image)
            width, height = _get_stored_size(image)
            yield ImageFile(image, orientation, (height, width) if orientation >= 5 else (width, height))
    except UnidentifiedImageError as error:
        raise DataError(f"{source}: cannot identify the image; it is corrupt or in an unsupported format") from error
    except (*_DECODER_ERRORS, struct.error, Image.DecompressionBombError) as error:
        raise DataError(f"{source}: {error}") from error


def _split_png(content: bytes) -> tuple[bytes, dict[Any, Any]]:
    """Return a PNG file without its metadata chunks, and those that may hold the orientation, as Pillow's `info`.

    Pillow rejects a file for one damaged or large metadata chunk, and reads those after the pixels too late.
    """
    from PIL.PngImagePlugin import PngStream

    file = BytesIO(content)
    chunks = PngStream(file)
    kept = [memoryview(_PNG_SIGNATURE)]
    texts = 0
    start = len(_PNG_SIGNATURE)
    for _ in range(_MAX_PNG_CHUNKS):
        if start + 8 > len(content):
            break
        length, kind = struct.unpack_from(">I4s", content, start)
        end = start + 12 + length
        if kind in _PNG_ORIENTATION_CHUNKS and texts < _MAX_PNG_TEXTS:
            texts += 1
            file.seek(start + 8)
            with suppress(*_DECODER_ERRORS):
                chunks.call(kind, start + 8, length)
        is_metadata = kind.isalpha() and kind[:1].islower() and kind != b"tRNS"
        if not is_metadata:
            kept.append(memoryview(content)[start:end])
        start = end
    return b"".join([*kept, memoryview(content)[start:]]), chunks.im_info


def _split_jpeg(content: bytes) -> tuple[bytes, dict[Any, Any]]:
    """Return a JPEG file without its metadata segments, and its EXIF and XMP data, as Pillow's `info`.

    Pillow parses the resolution in the EXIF data when it opens a file, and rejects the file if that fails.
    """
    view = memoryview(content)
    start = len(_JPEG_SIGNATURE)
    kept = [view[:start]]
    metadata: dict[Any, Any] = {}
    for _ in range(_MAX_JPEG_SEGMENTS):
        if start + 4 > len(content):
            break
        marker, length = struct.unpack_from(">HH", content, start)
        if marker == _JPEG_START_OF_SCAN or not 0xFFC0 <= marker < 0xFFFF:
            break
        end = start + 2 + length
        data = content[start + 4 : end]
        if marker not in _JPEG_METADATA_MARKERS:
            kept.append(view[start:end])
        elif data.startswith(b"Exif\0\0"):
            metadata.setdefault("exif", data)
        elif data.startswith(_JPEG_XMP):
            metadata.setdefault("xmp", data.removeprefix(_JPEG_XMP))
        start = end
    return b"".join([*kept, view[start:]]), metadata


def _read_orientation(image: Any) -> int:
    """Return the EXIF orientation from 1 to 8, and 1 if it is missing or malformed."""
    from PIL import Image

    try:
        orientation = Image.Image.getexif(image).get(_ORIENTATION)  # the PNG override would decode the pixels
    except (*_DECODER_ERRORS, struct.error, Warning):
        return 1
    return int(orientation) if orientation in _TRANSPOSITIONS else 1


def _get_stored_size(image: Any) -> Size:
    if image.format == "TIFF":  # recent versions of Pillow report the upright size
        return int(image.tag_v2[_TIFF_WIDTH]), int(image.tag_v2[_TIFF_HEIGHT])
    return image.width, image.height


def _has_oversized_tiles(image: Any) -> bool:
    """Return whether decoding one tile would need more memory than the image's size suggests."""
    if image.format != "TIFF":
        return False
    tile = image.tag_v2.get(_TIFF_TILE_WIDTH, 0), image.tag_v2.get(_TIFF_TILE_HEIGHT, 0)
    width, height = _get_stored_size(image)
    return int(tile[0]) * int(tile[1]) > max(2 * width * height, _MAX_PADDED_TILE_SIDE**2)


def _has_deep_pixels(image: Any, header: bytes) -> bool:
    """Return whether a channel has more than 8 bits. For colour images, Pillow reports RGB and drops the low bits."""
    if image.mode.startswith(("I", "F")):
        return True
    match image.format:
        case "PNG":
            return header[24] > 8
        case "TIFF":
            return bool(max(image.tag_v2.get(_TIFF_BITS, (1,))) > 8)
        case "PPM":
            arguments = image.tile[0][3]
            return isinstance(arguments, tuple) and bool(arguments[-1] > 255)  # the largest value
        case "SGI":
            return header[3] > 1
        case "JPEG2000":
            size_segment = re.search(rb"\xff\x4f\xff\x51.{38}(.)", header, re.DOTALL)
            return size_segment is not None and (size_segment[1][0] & 0x7F) + 1 > 8
        case "AVIF":
            configuration = re.search(rb"av1C..(.)", header, re.DOTALL)
            return configuration is not None and bool(configuration[1][0] & 0x40)  # high_bitdepth
    return False
