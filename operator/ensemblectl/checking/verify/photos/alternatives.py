"""Searches for the preprocessing of photos with which an ensemble gives the user's predictions.

The ensemble is served without `Photo`, and gets the rows that `Photo` would make with other options. Only another
normalization in the members' graphs needs another server. An alternative is dropped at the first photo that differs, so
most cost one row.

A saved function has its own preprocessing, and needs no search. This serves the manifests that `init` writes for bare
model files.
"""

from __future__ import annotations

import hashlib
import re
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from io import BytesIO
from itertools import product
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import numpy as np

from ensemble_operator.api.manifest import Manifest, update_spec
from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.config.transforms.photo import (
    CropRounding,
    Interpolation,
    PhotoOptions,
    Resize,
    get_photo_layout,
    keep_photo_inputs,
)
from ensemble_runtime.config.transforms.spec import derive_signatures
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.images.image_files import open_image
from ensemble_runtime.util.images.layouts import PIXEL_RANGES
from ensemblectl.checking.verify.expected.comparison import Array, pair_with_expected
from ensemblectl.checking.verify.item_results import compare_pair
from ensemblectl.checking.verify.members import start_server
from ensemblectl.checking.verify.rows import Arrays, take_rows
from ensemblectl.checking.verify.served_items import ServedItems
from ensemblectl.clients.gateway.inference import predict
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.util.choices import MEAN_AND_STD, Normalization
from ensemblectl.util.manifests.editor import to_flow_yaml
from ensemblectl.util.messages import note, note_if_no_tty, progress

_MAX_SECONDS = 120.0
_MAX_PHOTOS = 16
_CACHED_IMAGES = 128
_CROP_FRACTION = 0.875
"""ImageNet's usual 224 of 256 pixels."""
_NORMALIZING_GRAPH = re.compile(r"prepare-image-\d+x\d+-normalize-(?!.*-bgr).*\.onnx")
"""The graphs that `init --image any` writes, as far as `--normalize` would change only their statistics."""


def explain_photo_mismatch(
    manifest: Manifest, served: ServedItems, comparisons: Sequence[Comparison], read_expected: Callable[[], Arrays]
) -> str | None:
    """Return the change of the preprocessing that removes a mismatch with `--expected`, if a usual one does."""
    transforms = served.spec.transforms
    photo = transforms[0].parse_options() if transforms else None
    if not isinstance(photo, PhotoOptions) or not any(comparison.is_mismatch for comparison in comparisons):
        return None
    parts = keep_photo_inputs(derive_signatures(served.spec)[1])
    if not all(image.fixed for image in parts.inputs):
        return None
    if served.server.has_varying_results or not photo.keeps_outputs(parts) or not served.rows.items:
        if all(resize.interpolation is not Interpolation.OPENCV_LINEAR for resize in photo.resize):
            note("if the training used cv2 or Albumentations, try `resize: [{interpolation: OpenCVLinear}]` in Photo")
        return None

    note_if_no_tty(f"trying other ways to preprocess the photos, for up to {_MAX_SECONDS:g} s")
    try:
        search = _Search(served, parts.inputs, comparisons, read_expected())
        return search.run(manifest, list_alternatives(photo, parts.inputs))
    except EnsembleError as error:  # the mismatch must still be reported
        note(f"the search for another preprocessing failed: {error}")
        return None


def list_alternatives(photo: PhotoOptions, inputs: Sequence[ItemSpec]) -> list[PhotoOptions]:
    """Return the usual options with full decoding: first the present ones, and then those that change the least."""
    crops = list(zip(*(_list_crops(photo.get_resize(image.name), image) for image in inputs), strict=True))
    takes_floats = all(image.datatype.fractions and get_photo_layout(image).mode == "RGB" for image in inputs)
    ranges = PIXEL_RANGES if takes_floats else ()
    # None keeps a setting as it is.
    changes = product([None, *crops[1:]], [None, *Interpolation], [None, "RGB", "BGR"], [None, *ranges])

    alternatives = []
    for crop, interpolation, order, pixels in sorted(changes, key=lambda change: -change.count(None)):
        resizes = [x.model_copy(update={"interpolation": interpolation or x.interpolation}) for x in crop or crops[0]]
        fields = {
            "resize": _name_resizes(resizes, inputs),
            "channel_order": order or photo.channel_order,
            "pixels": pixels or photo.pixels,
            "reduced_decoding": False,
        }
        alternatives.append(photo.model_copy(update=fields))
    return list(dict.fromkeys(alternatives))


def _list_crops(present: Resize, image: ItemSpec) -> list[Resize]:
    layout = get_photo_layout(image)
    enlarged = int(layout.height / _CROP_FRACTION), int(layout.width / _CROP_FRACTION)
    sizes = (max(layout.height, layout.width),), (max(enlarged),), enlarged
    crops = [present.model_copy(update={"input": None}), Resize(interpolation=present.interpolation)]
    for size, rounding in product(sizes, CropRounding):
        crops.append(crops[0].model_copy(update={"size": size, "crop_rounding": rounding}))
    return crops


def _name_resizes(resizes: Sequence[Resize], inputs: Sequence[ItemSpec]) -> tuple[Resize, ...]:
    """Return the shortest `resize` option that gives each input its entry."""
    if len(set(resizes)) > 1:
        return tuple(x.model_copy(update={"input": image.name}) for x, image in zip(resizes, inputs, strict=True))
    return () if resizes[0] == Resize() else (resizes[0],)


@dataclass(frozen=True)
class _Match:
    """A preprocessing, and whether each photo's result is averaged with that of its mirror image."""

    options: PhotoOptions
    has_flips: bool


class _Search:
    def __init__(
        self, served: ServedItems, inputs: Sequence[ItemSpec], comparisons: Sequence[Comparison], expected: Arrays
    ) -> None:
        self._served = served
        self._inputs = inputs
        self._expected = expected
        mismatched = [row for comparison in comparisons for row in comparison.mismatched_rows]
        is_matching = ~np.isin(served.rows.indices, mismatched)
        self._positions = np.argsort(is_matching, kind="stable")[:_MAX_PHOTOS].tolist()
        self._deadline = time.monotonic() + _MAX_SECONDS
        self._flip_choices = (False,) if "Flips" in served.server.transforms else (False, True)
        self._get_pixels = lru_cache(_CACHED_IMAGES)(self._read_pixels)

    def run(self, manifest: Manifest, alternatives: Sequence[PhotoOptions]) -> str | None:
        with tempfile.TemporaryDirectory(prefix="ensemblectl-") as folder:
            for normalization, variant in _list_normalizations(_remove_photo(manifest), Path(folder)):
                with start_server(variant) as server:
                    match = self._find_match(server.model, alternatives)
                if match == _Match(alternatives[0], has_flips=False) and normalization is None:
                    return None  # only the decoding differs, which has a check of its own
                if match is not None:
                    return _describe_remedy(match, normalization, len(self._positions))
                if self._is_late():
                    note(f"no other preprocessing matched --expected within {_MAX_SECONDS:g} s; not all were tried")
                    return None
        note("none of the usual ways to preprocess the photos matches --expected")
        return None

    def _is_late(self) -> bool:
        return time.monotonic() >= self._deadline

    def _find_match(self, server: ServedModel, alternatives: Sequence[PhotoOptions]) -> _Match | None:
        with progress() as bar:
            task = bar.add_task("trying other preprocessing", total=len(alternatives), detail="")
            for options in alternatives:
                if self._is_late():
                    break
                for match in (_Match(options, has_flips) for has_flips in self._flip_choices):
                    if all(self._is_match(server, match, position) for position in self._positions):
                        return match
                bar.update(task, advance=1)
        return None

    def _is_match(self, server: ServedModel, match: _Match, position: int) -> bool:
        options = match.options
        directions = (1, -1) if match.has_flips else (1,)
        positions = [position] * len(directions)
        _, *passed = self._served.server.inputs
        inputs = {tensor.name: self._served.rows.inputs[tensor.name][positions] for tensor in passed}
        for index, image in enumerate(self._inputs):
            pixels = self._get_pixels(position, index, options.get_resize(image.name))
            layout = options.get_layout(image)
            views = [layout.to_row(pixels[:, ::direction], options.pixels or "0-255") for direction in directions]
            inputs[image.name] = np.stack(views).astype(image.numpy)
        outputs = {}
        for name, values in predict(server, inputs, rows_per_request=len(directions), parameters={}).outputs.items():
            outputs[name] = values.mean(axis=0, keepdims=True) if values.dtype.kind == "f" else values[:1]

        rows = np.array([position])
        # The first comparison has already logged the guesses about the columns.
        pairs = pair_with_expected(take_rows(self._expected, rows), outputs, server.outputs, lambda _: None)
        tolerance = self._served.tolerance
        comparisons = [compare_pair(name, server.outputs.get(name), x, rows, tolerance) for name, x in pairs.items()]
        return not any(comparison.mismatched_rows for comparison in comparisons)

    def _read_pixels(self, position: int, input_index: int, resize: Resize) -> Array:
        from ensemble_runtime.data.vision.photo_pixels import resize_and_crop  # lazy: only photos need Pillow

        layout = get_photo_layout(self._inputs[input_index])
        item = self._served.rows.items[position]
        with open_image(BytesIO(item.files[0].read()), item.name) as file:
            image = file.decode().convert(layout.mode)
        return resize_and_crop(image, None, resize.place_input(image.size, layout), resize.interpolation.name)


def _remove_photo(manifest: Manifest) -> Manifest:
    spec = manifest.ensemble.spec
    serving = spec.serving.model_copy(update={"transform_workers": None})
    return update_spec(manifest, transforms=(spec.transforms or ())[1:] or None, serving=serving)


def _list_normalizations(manifest: Manifest, folder: Path) -> Iterator[tuple[Normalization | None, Manifest]]:
    """Yield the manifest, and then its variants with other statistics, if `init` has written all its graphs."""
    yield None, manifest
    graphs = []
    for member in manifest.ensemble.spec.members:
        if member.prepare is None or not member.prepare.uri.startswith("file://"):
            return
        path = Path(unquote(member.prepare.uri.removeprefix("file://")))
        if not _NORMALIZING_GRAPH.fullmatch(path.name):
            return
        graphs.append((member, member.prepare, path))
    for normalization in Normalization:
        if all(f"-normalize-{normalization}" in path.name for _, _, path in graphs):
            continue
        members = []
        for member, source, path in graphs:
            location = _write_graph(path, normalization, folder)
            members.append(member.model_copy(update={"prepare": source.model_copy(update=location)}))
        yield normalization, update_spec(manifest, members=tuple(members))


def _write_graph(original: Path, normalization: Normalization, folder: Path) -> dict[str, Any]:
    """Write a copy of a graph with other statistics, and return the fields of its source."""
    import onnx

    mean, deviation = 255 * np.array(MEAN_AND_STD[normalization], np.float32).reshape(2, 3, 1, 1)
    statistics = {"mean": mean, "deviation": deviation}
    model = onnx.load_from_string(original.read_bytes())
    for tensor in model.graph.initializer:
        if tensor.name in statistics:
            tensor.CopyFrom(onnx.numpy_helper.from_array(statistics[tensor.name], tensor.name))
    content = model.SerializeToString()
    digest = hashlib.sha256(content).hexdigest()
    path = folder / f"{digest}.onnx"
    path.write_bytes(content)
    return {"uri": path.as_uri(), "sha256": digest}


def _describe_remedy(match: _Match, normalization: Normalization | None, photos: int) -> str:
    fields = match.options.model_dump(mode="json", by_alias=True, exclude_defaults=True)
    steps = []
    if normalization is not None:
        steps.append(f"run `init` again with `--normalize {normalization}`")
    if fields or (normalization is None and not match.has_flips):
        steps.append(f"give the transform Photo `options: {to_flow_yaml(fields)}`")
    if match.has_flips:
        steps.append("add the transform `{type: Flips}` after Photo")
    return f"another preprocessing matches on the photos that were tried ({photos}): {', and '.join(steps)}"
