"""Lists the items of an ensemble whose transforms take files, such as photos or scans. None of them is read here."""

from __future__ import annotations

import mimetypes
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from importlib.util import find_spec
from io import BytesIO
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from ensemble_runtime.config import Datatype
from ensemble_runtime.data.tables.parsing import ignore_warning
from ensemble_runtime.data.tables.table_schema import find_path_columns
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.images.image_files import open_image
from ensemble_runtime.util.images.image_formats import IMAGE_FORMATS
from ensemble_runtime.util.images.layouts import infer_layout
from ensemble_runtime.util.installation import suggest_extras
from ensemblectl.clients.gateway.files import ListedFile, to_object_array
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.file_layout import FileLayout, Item
from ensemblectl.data.images import ImageFolder
from ensemblectl.data.inputs import DataOptions
from ensemblectl.data.listing import DataFile, list_files
from ensemblectl.data.readers.formats import TextFormat, import_pillow, is_table_name
from ensemblectl.data.sources import Source
from ensemblectl.util.choices import PixelRange
from ensemblectl.util.integration_registry import find_hook, list_hooks
from ensemblectl.util.messages import format_names, note

_ANY_FILE = "application/octet-stream"


def is_item_data(path: Path) -> bool:
    """Return whether a file or a folder holds images, or the files of a layout, and so is not a table."""
    suffixes = tuple(suffix for layout in list_hooks("layout") for suffix in layout.suffixes)
    for file in path.rglob("[!.]*") if path.is_dir() else [path]:
        media_type = mimetypes.guess_type(file.name)[0] or ""
        if media_type.startswith("image/") or file.name.lower().endswith(suffixes):
            return True
    return False


def find_layout(server: ServedModel) -> FileLayout:
    """Return the conventions of the transform that receives the files."""
    has_images = all(kind.startswith("image/") for tensor in server.inputs for kind in tensor.media_types)
    default = FileLayout(suffixes=()) if has_images else FileLayout()
    layout = find_hook("layout", server.transforms[:1]) or default
    media_type = next((kind for tensor in server.inputs for kind in tensor.media_types), "")
    return replace(layout, suffixes=layout.input_suffixes.get(media_type, layout.suffixes))


def list_items(
    patterns: Sequence[str], server: ServedModel, options: DataOptions, exclude: str | None = None
) -> list[Item] | None:
    """List the items in files, folders and globs. Return None if the data is a table, which may hold paths.

    Raises:
        DataError: Nothing matches, an item is incomplete, or an option does not apply to files.
        StorageError: A location cannot be read.
    """
    if not server.takes_files:
        return None
    accepts_tensors = not any(tensor.media_types and tensor.datatype is Datatype.BYTES for tensor in server.inputs)
    needs_table = not server.takes_only_files
    expects_table = accepts_tensors or needs_table
    if expects_table and "-" in patterns:
        return None
    if find_spec("fsspec") is None:
        raise DataError(f"--data: listing files requires fsspec; {suggest_extras('data')}")
    layout = find_layout(server)
    messages: list[str] = []
    files = list_files(patterns, messages.append, exclude, () if needs_table else layout.suffixes)
    are_tables = all(is_table_name(file.path) for file in files)
    if are_tables and (expects_table or has_path_column(Source.from_file(files[0]), server, options.text_format)):
        return None
    for message in messages:
        note(message)
    _check_options(server, options)
    return layout.group(files, len(server.inputs))


def has_path_column(source: Source, server: ServedModel, text_format: TextFormat) -> bool:
    """Return whether a table has a column of paths for an input. Otherwise, the table may itself be an item."""
    if not server.takes_files:
        return False
    try:
        with source.open(text_format, ignore_warning) as reader:
            return bool(find_path_columns(server.inputs, reader, reader.names))
    except DataError:
        return False


def _check_options(server: ServedModel, options: DataOptions) -> None:
    if not server.takes_only_files:
        names = format_names(tensor.name for tensor in server.inputs if tensor.media_types)
        raise DataError(
            f"--data: '{server.model}' has inputs that are not files; pass a .csv, .parquet or .jsonl table with "
            f"their columns, and with paths in {names}"
        )
    if options.columns or options.pixels or options.resize:
        raise DataError("--data: the server decodes these files itself; remove --pixels, --resize and --columns")


@dataclass(frozen=True)
class ConvertedImage:
    """An image in a format that the server does not decode, or too large for a request. It is sent as a PNG."""

    file: DataFile
    max_bytes: int | None

    @property
    def name(self) -> str:
        return self.file.name

    @property
    def size(self) -> int:
        return self.file.size

    def read(self) -> bytes:
        layout = infer_layout((-1, -1, 3), None)
        assert layout is not None
        with open_image(BytesIO(self.file.read()), self.name) as image:
            pixels = layout.convert(image, PixelRange.BYTES)
        content = BytesIO()
        import_pillow().fromarray(pixels).save(content, "PNG", compress_level=1)
        if self.max_bytes is not None and content.tell() > self.max_bytes:
            raise DataError(f"{self.name}: as a PNG it has {content.tell():,} bytes; raise `serving.maxBodyMib`")
        return content.getvalue()


def _to_accepted_file(file: DataFile, media_types: Sequence[str], max_bytes: int | None) -> ListedFile:
    accepts_any_image = "image/*" in media_types or _ANY_FILE in media_types
    if "image/png" not in media_types or accepts_any_image or not file.is_image:
        return file
    media_type = _find_media_type(file)
    is_too_large = max_bytes is not None and file.size > max_bytes
    may_shrink = media_type not in ("image/jpeg", "image/png")
    if media_type not in media_types or (is_too_large and may_shrink):
        return ConvertedImage(file, max_bytes)
    return file


def _find_media_type(file: DataFile) -> str | None:
    """Return an image's media type by its suffix. `mimetypes` alone knows other types on each machine."""
    pillow_name = import_pillow().registered_extensions().get(Path(file.path).suffix.lower())
    for image_format in IMAGE_FORMATS:
        if image_format.pillow_name == pillow_name:
            return image_format.media_type
    return mimetypes.guess_type(file.name)[0]


def to_file_inputs(items: Sequence[Item], server: ServedModel) -> dict[str, NDArray[Any]]:
    """Return the inputs of a request for some items."""
    inputs = {}
    for index, tensor in enumerate(server.inputs):
        inputs[tensor.name] = to_object_array(
            _to_accepted_file(item.files[index], tensor.media_types, server.max_body_bytes) for item in items
        )
    return inputs


def list_table_items(inputs: Mapping[str, NDArray[Any]], server: ServedModel, rows: Sequence[int]) -> list[Item]:
    """Return the items of a table's rows, which have these numbers. They are named by them, as files may repeat."""
    columns = [inputs[tensor.name] for tensor in server.inputs if tensor.media_types]
    items = []
    for position, row in enumerate(rows):
        files = tuple(cells[position] for cells in columns if isinstance(cells[position], DataFile))
        items.append(Item(str(row), str(row), files))
    return items


def to_image_folder(items: Sequence[Item]) -> ImageFolder:
    """Return the first file of each local item, in the form to which labels are matched."""
    files = [item.files[0] for item in items]
    return ImageFolder(Path(files[0].path.removesuffix(files[0].name)), tuple(Path(file.path) for file in files))
