"""The image formats that a server decodes. The gateway, the transform Photo and the CLI share this list.

It leaves out Pillow's rare formats, because a server reads untrusted files: EPS runs Ghostscript, for example, and an
icon is decoded before its size is known.
"""

from __future__ import annotations

import re
from contextlib import AbstractContextManager
from dataclasses import dataclass
from io import BytesIO

from ensemble_runtime.errors import DataError
from ensemble_runtime.util.images.image_files import ImageFile, open_image

_SIGNATURE_BYTES = 12


@dataclass(frozen=True, slots=True)
class ImageFormat:
    """A file format.

    Attributes:
        name: Its name in messages. Pillow's name is the same in upper case.
        media_type: Its name in a model's metadata.
        signature: A regular expression for the first bytes of a file.
    """

    name: str
    media_type: str
    signature: bytes

    @property
    def pillow_name(self) -> str:
        """The name under which Pillow registers the format."""
        return self.name.upper()


IMAGE_FORMATS = (
    ImageFormat("JPEG", "image/jpeg", rb"\xff\xd8\xff"),
    ImageFormat("PNG", "image/png", rb"\x89PNG"),
    ImageFormat("WebP", "image/webp", rb"RIFF....WEBP"),
    ImageFormat("AVIF", "image/avif", rb"\x00...ftypavi[fs]"),
    ImageFormat("BMP", "image/bmp", rb"BM"),
    ImageFormat("GIF", "image/gif", rb"GIF8[79]a"),
    ImageFormat("TIFF", "image/tiff", rb"II[*+]\x00|MM\x00[*+]"),
    ImageFormat("JPEG2000", "image/jp2", rb"\x00\x00\x00\x0cjP  |\xff\x4f\xff\x51"),
    ImageFormat("PPM", "image/x-portable-anymap", rb"P[1-6]\s"),
    # TGA has no magic number. Its second and third bytes, the types of palette and image, never start JSON.
    ImageFormat("TGA", "image/x-tga", rb".[\x00\x01][\x02\x03\x0a\x0b]|.\x01[\x01\x09]"),
)
FORMAT_NAMES = ", ".join(image_format.name for image_format in IMAGE_FORMATS)
UNKNOWN_FORMAT_HINT = f"expected one of {FORMAT_NAMES}; convert it to PNG, or send it with `ensemblectl predict`"
_SIGNATURES = re.compile(b"|".join(b"(%b)" % image_format.signature for image_format in IMAGE_FORMATS), re.DOTALL)


def detect_format(content: bytes | bytearray | memoryview) -> ImageFormat | None:
    """Return the format whose signature a file starts with, or None."""
    match = _SIGNATURES.match(bytes(content[:_SIGNATURE_BYTES]))
    if match is None or match.lastindex is None:
        return None
    return IMAGE_FORMATS[match.lastindex - 1]


def open_request_image(content: bytes, source: str) -> AbstractContextManager[ImageFile]:
    """Open a client's file; see `open_image`.

    Raises:
        DataError: The file has none of the formats, or the installed Pillow lacks its decoder.
    """
    from PIL import Image

    image_format = detect_format(content)
    if image_format is None:
        raise DataError(f"{source}: cannot identify the image; {UNKNOWN_FORMAT_HINT}")
    Image.preinit()
    if image_format.pillow_name not in Image.OPEN:
        Image.init()  # imports all of Pillow's plug-ins, which the most common formats do not need
    if image_format.pillow_name not in Image.OPEN:
        raise DataError(f"{source}: the server's version of Pillow cannot decode {image_format.name}; send a PNG")
    return open_image(BytesIO(content), source, (image_format.pillow_name,))
