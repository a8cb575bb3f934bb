"""Images are turned upright in every format, whatever their metadata, and deep pixels are never cut."""

from __future__ import annotations

import random
import struct
import zlib
from io import BytesIO

import numpy as np
import pytest
from PIL import Image, ImageOps, features

from ensemble_runtime.errors import DataError
from ensemble_runtime.util.images.image_files import open_image

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:PIL")

PIXELS = np.kron(np.arange(6).reshape(2, 3, 1) * 40, np.ones((16, 16, 3))).astype(np.uint8)


def make_exif(orientation: int) -> Image.Exif:
    exif = Image.Exif()
    exif[274] = orientation
    return exif


def encode(kind: str, **options: object) -> bytes:
    file = BytesIO()
    Image.fromarray(PIXELS).save(file, kind, **options)
    return file.getvalue()


def make_chunk(kind: bytes, data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))


def assert_upright(content: bytes, orientation: int) -> None:
    reference = Image.fromarray(PIXELS)
    reference.info["exif"] = make_exif(orientation).tobytes()
    expected = ImageOps.exif_transpose(reference)
    with open_image(BytesIO(content), "image") as image:
        assert image.size == expected.size
        np.testing.assert_allclose(np.asarray(image.decode().convert("RGB"), int), np.asarray(expected), atol=15)


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP", "TIFF", "AVIF"])
def test_every_orientation_is_applied(kind: str) -> None:
    if kind == "AVIF" and "avif" not in features.get_supported_modules():
        pytest.skip("this Pillow has no AVIF codec")
    for orientation in range(1, 9):
        assert_upright(encode(kind, exif=make_exif(orientation)), orientation)


def test_orientation_after_the_pixels_of_a_png_is_applied() -> None:
    plain = encode("PNG")
    assert_upright(plain[:-12] + make_chunk(b"eXIf", make_exif(6).tobytes()[6:]) + plain[-12:], 6)


def test_tag_of_the_wrong_type_does_not_hide_the_orientation() -> None:
    tags = struct.pack("<HHII", 274, 3, 1, 6) + struct.pack("<HHI4s", 282, 2, 3, b"72")
    assert_upright(encode("JPEG", exif=b"Exif\0\0II*\0\x08\0\0\0\x02\0" + tags + bytes(4)), 6)


@pytest.mark.parametrize(
    "chunk",
    [
        make_chunk(b"zTXt", b"comment\0\0" + zlib.compress(bytes(2**22))),
        make_chunk(b"iCCP", b"name\0\x07broken"),
        make_chunk(b"pHYs", b"\0"),
        make_chunk(b"tEXt", b"comment\0text")[:-4] + bytes(4),
        make_chunk(b"tEXt", b"Raw profile type exif\0\n\n\nnot hex"),
    ],
    ids=["large", "profile", "short", "checksum", "raw-exif"],
)
def test_odd_png_chunk_is_ignored(chunk: bytes) -> None:
    plain = encode("PNG")
    for position in (33, len(plain) - 12):
        assert_upright(plain[:position] + chunk + plain[position:], 1)


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP"])
def test_randomly_damaged_exif_never_fails(kind: str) -> None:
    rng = random.Random(0)
    exif = make_exif(6)
    exif.update({282: 72.0, 283: 72.0, 296: 2, 271: "maker"})
    for _ in range(150):
        damaged = bytearray(exif.tobytes())
        for position in rng.sample(range(6, len(damaged)), 3):
            damaged[position] = rng.choice([0, 1, 2, 5, 7, 12, 255])
        with open_image(BytesIO(encode(kind, exif=bytes(damaged))), "image") as image:
            assert image.decode().size == image.size


def make_deep_png(colour_type: int, channels: int) -> bytes:
    header = make_chunk(b"IHDR", struct.pack(">IIBBBBB", 1, 1, 16, colour_type, 0, 0, 0))
    pixels = make_chunk(b"IDAT", zlib.compress(b"\0" + b"\x0f\xff" * channels))
    return b"\x89PNG\r\n\x1a\n" + header + pixels + make_chunk(b"IEND", b"")


def make_deep_tiff() -> bytes:
    tags = {256: 1, 257: 1, 258: 16, 262: 2, 273: 8, 277: 3, 279: 6}
    entries = b"".join(struct.pack("<HHII", tag, 3, 1, value) for tag, value in tags.items())
    return b"II*\0" + struct.pack("<I", 14) + b"\xff\x0f" * 3 + struct.pack("<H", len(tags)) + entries + bytes(4)


@pytest.mark.parametrize(
    "content",
    [
        make_deep_png(0, 1),
        make_deep_png(2, 3),
        make_deep_png(4, 2),
        make_deep_png(6, 4),
        make_deep_tiff(),
        b"P6 1 1 4095\n" + b"\x0f\xff" * 3,
        encode("SGI", bpc=2),
        encode("JPEG2000", no_jp2=True).replace(b"\x07\x01\x01" * 3, b"\x0b\x01\x01" * 3),
    ],
    ids=["grey", "colour", "grey-alpha", "colour-alpha", "tiff", "ppm", "sgi", "jpeg2000"],
)
def test_more_than_8_bits_are_rejected(content: bytes) -> None:
    with pytest.raises(DataError, match="more than 8 bits"), open_image(BytesIO(content), "image"):
        pass


@pytest.mark.parametrize("kind", ["PPM", "SGI", "JPEG2000", "BMP", "GIF"])
def test_8_bits_are_accepted(kind: str) -> None:
    assert_upright(encode(kind), 1)
