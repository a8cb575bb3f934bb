"""Reads the files in requests: bodies that are images, and the names and media types that clients state.

A small image file may hold a huge photo, so parsing reads only its header. The pixels are decoded once the request has
its arena rows, so that queued requests hold no decoded images. Names and media types only pass through, and a transform
worker checks them.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from aiohttp.multipart import content_disposition_filename, parse_content_disposition
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.errors import DataError
from ensemble_runtime.server.gateway.errors import RequestError, bad_request
from ensemble_runtime.util.images.image_formats import detect_format, open_request_image
from ensemble_runtime.util.images.layouts import PIXEL_RANGES, ImageLayout, infer_layout

PIXELS_PER_MIB = 500_000
"""The pixel limit for each MiB of `serving.maxBodyMib`."""

FILENAME_PARAMETER = "filename"
"""A parameter of the URL's query, or of an input tensor."""


def is_image(body: bytes | bytearray | memoryview) -> bool:
    """Return whether a body starts like an image file. Content-Type is ignored, since curl sends a default."""
    return detect_format(body) is not None


def find_image_layout(inputs: Sequence[TensorSpec]) -> ImageLayout | None:
    """Return the layout of the only input, or None if the inputs cannot hold an image."""
    spec = inputs[0]
    holds_bytes = spec.datatype not in (Datatype.BYTES, Datatype.BOOL, Datatype.INT8)
    if len(inputs) != 1 or spec.columns or not holds_bytes:
        return None
    return infer_layout(spec.shape, spec.max_length)


@dataclass(frozen=True, slots=True)
class EncodedImage:
    """An image that has passed the checks of its header.

    Attributes:
        data: The file.
        layout: The layout of the input.
        pixels: The value range of the input.
        shape: The shape of the decoded row.
        hint: Reports to the client that the image is resized.
    """

    data: bytes
    layout: ImageLayout
    pixels: str
    shape: tuple[int, ...]
    hint: str | None

    def decode(self) -> NDArray[Any]:
        """Decode the pixels. Call this in a thread.

        Raises:
            RequestError: 400 if the image is corrupt.
        """
        try:
            with open_request_image(self.data, "image") as image:
                return self.layout.convert(image, self.pixels)
        except DataError as error:
            raise bad_request(error.message) from None


def read_image_header(
    body: memoryview, inputs: Sequence[TensorSpec], options: Mapping[str, Any], max_pixels: int
) -> EncodedImage:
    """Check an image body against the ensemble's input.

    Args:
        body: The file.
        inputs: The ensemble's inputs.
        options: The query parameters, of which `pixels` and `resize` are read.
        max_pixels: The limit on width times height.

    Raises:
        RequestError: 413 if the image has too many pixels, and 400 for any other problem.
    """
    spec = inputs[0]
    layout = find_image_layout(inputs)
    if layout is None:
        signature = ", ".join(f"'{x.name}' {x.datatype} {list(x.shape)}" for x in inputs)
        raise bad_request(f"the body is an image, but the ensemble's inputs are {signature}; send tensors as JSON")
    pixels = options.get("pixels", None if spec.datatype.fractions else "0-255")
    if pixels not in (allowed := PIXEL_RANGES if spec.datatype.fractions else PIXEL_RANGES[:1]):
        raise bad_request(
            f"pixels: input '{spec.name}' is {spec.datatype}; state the value range that the models were trained on by "
            f"adding {' or '.join(f'?pixels={name}' for name in allowed)} to the URL"
        )
    # An input of fewer dimensions may be a table or a sequence, which a photo must not be squeezed into unasked.
    resize = options.get("resize", len(spec.shape) == 3)
    if not isinstance(resize, bool):
        raise bad_request("resize: expected true or false")
    data = bytes(body)
    try:
        with open_request_image(data, "image") as image:
            size = image.size
        if (count := size[0] * size[1]) > max_pixels:
            message = f"image: got {count} pixels, expected at most {max_pixels}; resize it or raise serving.maxBodyMib"
            raise RequestError(413, message)
    except DataError as error:
        is_bomb = type(error.__cause__).__name__ == "DecompressionBombError"
        raise RequestError(413 if is_bomb else 400, error.message) from None
    hint = None
    if (fitted := layout.fit_size(size)) != size:
        sizes = "{} x {}".format(*size), "{} x {}".format(*fitted)
        if not resize:
            raise bad_request("image: got {} pixels, expected {}; resize it or add ?resize=true".format(*sizes))
        hint = "the image was resized from {} to {} pixels".format(*sizes)
    return EncodedImage(data, layout, pixels, layout.get_row_shape(size), hint)


class FileLabel(NamedTuple):
    """Each part is empty unless the client has stated it."""

    name: str = ""
    media_type: str = ""


NO_LABEL = FileLabel()


def read_body_label(headers: Mapping[str, str], query: Mapping[str, str]) -> FileLabel:
    """Return the label of a body, in case it is a file.

    Raises:
        RequestError: 400 if the name has an unknown encoding.
    """
    name = query.get(FILENAME_PARAMETER)
    disposition = headers.get("Content-Disposition")
    if disposition and not name:
        try:
            with warnings.catch_warnings(action="ignore"):  # aiohttp warns about each malformed header
                name = content_disposition_filename(parse_content_disposition(disposition)[1])
        except (LookupError, ValueError):
            raise bad_request('Content-Disposition: expected attachment; filename="NAME", in UTF-8') from None
    return FileLabel(name or "", headers.get("Content-Type", ""))


def read_tensor_labels(tensor: Mapping[str, Any], rows: int) -> list[FileLabel]:
    """Return the label of each file in an input tensor.

    Raises:
        RequestError: 400 unless its parameter is one name for all files, or has one for each.
    """
    stated = (tensor.get("parameters") or {}).get(FILENAME_PARAMETER, "")
    names = stated if isinstance(stated, list) else [stated] * rows
    if len(names) != rows or not all(isinstance(name, str) for name in names):
        raise bad_request(f"inputs: '{tensor['name']}': {FILENAME_PARAMETER}: expected a string, or one for each file")
    return list(map(FileLabel, names))
