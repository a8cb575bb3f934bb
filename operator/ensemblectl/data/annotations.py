"""Reads the labels of images: folders of masks, and boxes in the COCO, YOLO, table, torchvision and array formats."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.data.tables.decoding import decode_text
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.images.image_files import open_image
from ensemblectl.clients.gateway.files import to_object_array
from ensemblectl.data.files import TextFormat, read_bytes, read_rows
from ensemblectl.data.images import ImageFolder, list_images
from ensemblectl.data.readers.values import fill_gaps
from ensemblectl.util.messages import format_names, note
from ensemblectl.util.reports.html import natural

Array = NDArray[Any]
Data = Mapping[str, Array] | ImageFolder

Size = tuple[float, float]
"""Width and height."""
Box = tuple[float, float, float, float, float, float]
"""x1, y1, x2, y2, COCO's crowd flag, and the class index."""

_UNIT: Size = (1, 1)
_MAX_RELATIVE = 2.0
"""Boxes may reach beyond the image. If no coordinate exceeds this, they are relative and not in pixels."""
_MAX_PADDED_BOXES = 2**25
_CORNER_COLUMNS = (("x1", "y1", "x2", "y2"), ("xmin", "ymin", "xmax", "ymax"), ("left", "top", "right", "bottom"))
_CLASS_COLUMNS = ("class", "label", "category", "class_id", "category_id", "name")
_IMAGE_COLUMNS = ("file", "filename", "file_name", "path", "image", "image_id", "row")


def read_masks(folder: Path, data: Data) -> Array:
    """Read one mask image or .npy file per row, matched to image files by name, or else in natural order.

    Masks that differ in size are an array of arrays.

    Raises:
        DataError: A mask is missing, unreadable or in colour.
    """
    files = sorted(folder.glob("[!.]*.npy"), key=lambda file: natural(file.name)) or list(list_images(folder).files)
    if isinstance(data, ImageFolder):
        names = [str(file.relative_to(folder).with_suffix("")) for file in files]
        by_name = {name.removesuffix("_mask"): file for name, file in zip(names, files, strict=True)}
        stems = [str(Path(name).with_suffix("")) for name in data.names]
        if missing := [stem for stem in stems if stem not in by_name]:
            raise DataError(f"--labels: {folder} has no mask for {format_names(missing)}; expected the images' names")
        files = [by_name[stem] for stem in stems]
    else:
        note(f"masks are matched to the rows in the order of their names: {format_names(x.name for x in files)}")
    masks = [read_mask(file, "--labels") for file in files]
    if len({mask.shape for mask in masks}) > 1:
        return to_object_array(masks)
    return np.stack(masks)


def read_mask(file: Path, option: str) -> Array:
    """Read a greyscale or palette image, or a .npy file. A `DataError` names the option that it came from."""
    from PIL import Image

    try:
        if file.suffix == ".npy":
            return np.asarray(np.load(file, allow_pickle=False))
        with Image.open(file) as image:
            mask = np.asarray(image)  # a palette image yields its indices
    except (OSError, ValueError, EOFError, SyntaxError, Image.DecompressionBombError) as error:
        raise DataError(f"{option}: {file}: {error}") from error
    if mask.ndim == 3 and mask.shape[2] > 2 and (mask[..., :3] != mask[..., :1]).any():
        raise DataError(f"{option}: {file} is in colour; expected class numbers in a greyscale or palette image")
    return mask[..., 0] if mask.ndim == 3 else mask


@dataclass(frozen=True)
class BoxLabels:
    """The true boxes of each row."""

    boxes: Sequence[Sequence[Box]]
    sizes: Sequence[Size | None]
    """For each row, the image size that its coordinates refer to, if it is known."""
    file_sizes: Sequence[Size] = ()
    """The size of each image file. If the server decodes the files, its boxes are in their pixels."""

    def to_targets(self, output: TensorSpec, images: Array, predictions: Array) -> Array:
        """Return the boxes in the coordinates of the predictions, as (rows, boxes, 6) with class -1 for padding.

        Raises:
            DataError: Only one side has relative coordinates, and the image size is unknown.
        """
        most = max(1, *map(len, self.boxes))
        if most * len(self.boxes) > _MAX_PADDED_BOXES:
            raise DataError(f"--labels: got up to {most:,} boxes in each of {len(self.boxes):,} rows; use fewer rows")
        targets = np.full((len(self.boxes), most, 6), -1.0)
        reach = np.nan_to_num(predictions[..., :4]).max()
        declared = output.detection.image_size if output.detection else None
        has_relative_labels = max((max(box[:4]) for row in self.boxes for box in row), default=0) <= _MAX_RELATIVE
        scaled = None
        for row, (boxes, size) in enumerate(zip(self.boxes, self.sizes, strict=True)):
            shown = (declared[1], declared[0]) if declared else self._find_input_size(images[row], row)
            if shown is not None and reach > _MAX_RELATIVE * max(shown):
                shown = None  # the boxes do not refer to this input
            source = _UNIT if has_relative_labels else size or shown
            wanted = _UNIT if reach <= _MAX_RELATIVE else shown or size
            if (source is _UNIT) != (wanted is _UNIT) and None in (source, wanted):
                raise DataError(
                    "--labels: either the labels or the predicted boxes are relative (0 to 1), and the image size is "
                    "unknown; convert the labels to the coordinates of the predictions"
                )
            targets[row, : len(boxes)] = np.reshape(boxes, (-1, 6))
            if source and wanted and source != wanted:
                targets[row, : len(boxes), :4] *= np.tile(np.divide(wanted, source), 2)
                scaled = scaled or f"{source[0]:g} x {source[1]:g} to {wanted[0]:g} x {wanted[1]:g} in row {row}"
        if scaled:
            note(f"the true boxes are scaled to the coordinates of the predictions, for example from {scaled}")
        return targets

    def _find_input_size(self, image: Any, row: int) -> Size | None:
        if isinstance(image, np.ndarray):
            return _find_image_size(image.shape)
        return self.file_sizes[row] if self.file_sizes else None


def _find_image_size(shape: Sequence[int]) -> Size | None:
    match shape:
        case (1 | 3, height, width) | (height, width, 1 | 3):
            return width, height
    return None


def read_box_labels(data: Data, labels: str, text_format: TextFormat, classes: Sequence[str]) -> tuple[Data, BoxLabels]:
    """Return the data without its labels, and the boxes in an array of the data, a file or a folder.

    Raises:
        DataError: The labels are missing or malformed, or cannot be matched to the rows.
    """
    path, array = Path(labels), None
    if not isinstance(data, ImageFolder) and labels in data:
        data, array = {name: column for name, column in data.items() if name != labels}, data[labels]
    reader = _BoxReader(data, classes)
    try:
        if array is not None:
            reader.read_array(array)
        elif path.is_dir():
            reader.read_yolo(path)
        elif not path.is_file():
            raise DataError(f"--labels: '{labels}' is neither an array of the data, a file nor a folder")
        elif path.suffix.lower() == ".json":
            reader.read_json(json.loads(decode_text(read_bytes(path), labels, text_format.encoding)))
        else:
            table = read_rows(path, text_format)
            assert not isinstance(table, ImageFolder)
            reader.read_table({name: fill_gaps(column) for name, column in table.items()})
    except (LookupError, TypeError, ValueError, AttributeError, OverflowError, RecursionError) as error:
        cause = f"missing key {error}" if isinstance(error, KeyError) else str(error)
        raise DataError(f"--labels: cannot read boxes from {labels}: {cause}") from error
    return data, BoxLabels(reader.boxes, reader.sizes, reader.file_sizes)


class _BoxReader:
    """Collects boxes by row. Its methods raise built-in exceptions for malformed content."""

    def __init__(self, data: Data, classes: Sequence[str]) -> None:
        self._names = data.names if isinstance(data, ImageFolder) else []
        rows = len(data.files) if isinstance(data, ImageFolder) else max(map(len, data.values()), default=0)
        self._rows = {key: row for row, name in enumerate(self._names) for key in (Path(name).stem, Path(name).name)}
        self._rows |= {name: row for row, name in enumerate(self._names)}
        self._classes = {name.strip().casefold(): index for index, name in enumerate(classes)}
        self.boxes: list[list[Box]] = [[] for _ in range(rows)]
        self.file_sizes = list(map(_read_image_size, data.files)) if isinstance(data, ImageFolder) else []
        self.sizes: list[Size | None] = [*self.file_sizes] or [None] * rows

    def read_array(self, rows: Sequence[Any] | Array) -> None:
        """Read x1, y1, x2, y2 and class for each box of each row; boxes without area or class are padding."""
        self._check_rows(len(rows))
        for row, boxes in enumerate(rows):
            for box in boxes:
                if len(box) != 5:
                    raise ValueError(f"got {len(box)} values for a box, expected x1, y1, x2, y2 and class")
                if isinstance(box[4], str) or (box[4] >= 0 and any(box[:4])):
                    self._add(row, box[:4], box[4])

    def read_json(self, document: Any) -> None:
        """Read a COCO file, torchvision's targets, or nested lists."""
        if isinstance(document, dict):
            self._read_coco(document)
        elif document and isinstance(document[0], dict):
            self.read_array([[[*box, c] for box, c in zip(x["boxes"], x["labels"], strict=True)] for x in document])
        else:
            self.read_array(document)

    def _read_coco(self, document: Mapping[str, Any]) -> None:
        images = document["images"]
        if self._names:
            rows = {image["id"]: self._find_row(image["file_name"]) for image in images}
            if missing := [name for row, name in enumerate(self._names) if row not in rows.values()]:
                raise ValueError(f"`images` does not list {format_names(missing)}")
        else:
            self._check_rows(len(images))
            note("the COCO file's `images` are matched to the rows by position")
            rows = {image["id"]: row for row, image in enumerate(images)}
        for image in images:
            if (row := rows[image["id"]]) is not None and image.get("width") and image.get("height"):
                self.sizes[row] = float(image["width"]), float(image["height"])
        names = {category["id"]: category.get("name", "") for category in document.get("categories", ())}
        if not (by_name := any(name.casefold() in self._classes for name in names.values())):
            note("COCO category ids are taken as class numbers; to match by name, list the output's `classes`")
        for annotation in document["annotations"]:
            if (row := rows[annotation["image_id"]]) is not None:
                (x, y, width, height), label = annotation["bbox"], annotation["category_id"]
                corners = x, y, x + width, y + height
                self._add(row, corners, names[label] if by_name else label, annotation.get("iscrowd", 0))

    def read_yolo(self, folder: Path) -> None:
        """Read one text file per image, with class, centre and size on each line; no file means no objects."""
        files = [folder / Path(name).with_suffix(".txt") for name in self._names]
        if not any(file.is_file() for file in files):
            raise ValueError("expected YOLO .txt files with the names of the images in the --data folder")
        for row, file in enumerate(files):
            raw = read_bytes(file) if file.is_file() else b""
            if not raw:
                continue
            for line in decode_text(raw, str(file)).splitlines():
                if len(values := line.split()) not in (0, 5):
                    raise ValueError(f"{file.name}: got {len(values)} values, expected class, x, y, width and height")
                if values:
                    label, x, y, width, height = map(float, values)
                    self._add(row, (x - width / 2, y - height / 2, x + width / 2, y + height / 2), label)

    def read_table(self, table: Mapping[str, Array]) -> None:
        """Read a table with one box per line, or a file with a single array."""
        if len(table) == 1:
            self.read_array(*table.values())
            return
        corners = next((x for names in _CORNER_COLUMNS if len(x := find_columns(names, table)) == 4), {})
        image, label = (next(iter(find_columns(x, table).values()), "") for x in (_IMAGE_COLUMNS, _CLASS_COLUMNS))
        if not (corners and image and label):
            raise ValueError(f"got the columns {format_names(table)}, expected file (or row), x1, y1, x2, y2 and class")
        names = next(names for names in _CORNER_COLUMNS if names[0] in corners)
        columns = (table[name].tolist() for name in (image, label, *(corners[name] for name in names)))
        for key, value, *box in zip(*columns, strict=True):
            row = self._find_row(str(key)) if self._names else key
            if row is None or row not in range(len(self.boxes)):
                raise ValueError(f"`{image}` is '{key}', expected an image of the data, or a row number from 0")
            if any(x == x for x in box):  # empty cells mark an image without objects
                self._add(int(row), box, value)

    def _find_row(self, name: str) -> int | None:
        return self._rows.get(name, self._rows.get(Path(name).name))

    def _check_rows(self, count: int) -> None:
        if count != len(self.boxes):
            raise ValueError(f"got labels for {count:,} images, expected {len(self.boxes):,}")

    def _add(self, row: int, corners: Sequence[Any], label: Any, crowd: Any = 0) -> None:
        x1, y1, x2, y2 = map(float, corners)
        if not (x1 <= x2 < float("inf") and y1 <= y2 < float("inf")):
            raise ValueError(f"got the box {[x1, y1, x2, y2]} in row {row}, expected corners: x1, y1, x2, y2")
        index = self._classes.get(label.strip().casefold(), -1) if isinstance(label, str) else label
        if not 0 <= index < (len(self._classes) or float("inf")) or index != int(index):
            raise ValueError(f"got class {label!r} in row {row}, expected an index or one of the output's `classes`")
        self.boxes[row].append((x1, y1, x2, y2, float(bool(crowd)), float(index)))


def _read_image_size(file: Path) -> Size:
    """Return an image's size after its EXIF orientation is applied."""
    with open_image(file, str(file)) as image:
        return image.size
