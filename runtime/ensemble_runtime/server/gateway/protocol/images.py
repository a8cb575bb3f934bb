"""Request bodies that are image files.

Parsing reads only the image's header. The pixels are decoded once the request has its arena rows, so that queued
requests hold no decoded images.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.errors import DataError
from ensemble_runtime.server.gateway.errors import RequestError, bad_request
from ensemble_runtime.util.images.image_formats import detect_format, open_request_image
from ensemble_runtime.util.images.layouts import PIXEL_RANGES, ImageLayout, infer_layout

PIXELS_PER_MIB = 500_000
"""The pixel limit for each MiB of `serving.maxBodyMib`."""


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
