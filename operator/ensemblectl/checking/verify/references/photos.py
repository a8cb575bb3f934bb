"""Connects a member to the reference that an integration has for photos."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path, PurePosixPath
from urllib.parse import unquote, urlsplit

import numpy as np

from ensemble_runtime.config import Member, ModelFormat, Serving
from ensemble_runtime.data.storage.cache import MAX_MODEL_BYTES, fetch
from ensemble_runtime.models.backends.registry import get_backend, read_signature
from ensemble_runtime.programs.transforms.registry import ChainSpec, load_chain
from ensemble_runtime.util.images.image_files import open_image
from ensemblectl.checking.verify.commands import LibraryCheckRequest, PhotoFiles
from ensemblectl.checking.verify.references.libraries.base import Array, Reference, ReferenceFailedError
from ensemblectl.checking.verify.references.libraries.networks import open_network
from ensemblectl.checking.verify.references.libraries.photos import OpenPhotoReference, PhotoSubject
from ensemblectl.importing.describe.metadata import read_sources
from ensemblectl.importing.describe.sibling_files import SiblingFiles
from ensemblectl.util.hooks import load_hooks

_NETWORKS = (ModelFormat.ONNX, ModelFormat.TORCH_SCRIPT, ModelFormat.TORCH_EXPORT)


def open_photo_reference(member: Member, photos: PhotoFiles, cache: Path, folder: Path) -> Reference | None:
    """Load a member in the library that its files name; None if they name none. `folder` is a temporary one.

    Raises:
        NoReferenceError: The library cannot compute this member, or cannot run.
    """
    source = member.model
    if source.format not in _NETWORKS or member.dropout:
        return None
    path = fetch(source, cache).path
    # The libraries load whatever a file contains. The backend rejects code without the opt-in.
    inputs = read_signature(path, source.format, source).inputs
    if len(inputs) != 1:
        return None
    siblings = SiblingFiles(source.uri, cache)
    metadata = read_sources(siblings, get_backend(source.format).read_evidence(path).metadata)
    subject = PhotoSubject(
        path=path,
        format=source.format,
        input_shape=(inputs[0].shape or ())[1:],
        embedded=metadata.embedded,
        config=metadata.config,
        processor=metadata.processor,
        fetch_checkpoint=partial(_fetch_checkpoint, source.uri, cache) if photos.allow_pickle else None,
        photos=photos.files,
        folder=folder,
        run_graph=None if photos.transforms else _open_graph(member, cache),
    )
    hooks: list[OpenPhotoReference] = load_hooks("photo-reference")
    for open_reference in hooks:
        if reference := open_reference(subject):
            return reference
    _require_readable(siblings)
    return None


def _require_readable(siblings: SiblingFiles) -> None:
    for name, cause in siblings.unread.items():
        raise ReferenceFailedError(f"cannot read the {name} beside it: {cause}")


def _fetch_checkpoint(model_uri: str, cache: Path, suffix: str) -> Path | None:
    name = PurePosixPath(unquote(urlsplit(model_uri).path))
    if name.suffix == suffix:  # this is the export itself
        return None
    siblings = SiblingFiles(model_uri, cache)
    found = siblings.fetch(name.stem + suffix, MAX_MODEL_BYTES, searches_parent=False)
    _require_readable(siblings)
    return None if found is None else found[1].path


def _open_graph(member: Member, cache: Path) -> Callable[[Path], Array] | None:
    """Return a function from a photo to the pixels that the member's `prepare` graph makes of it, channels first."""
    if member.prepare is None or member.prepare.format != ModelFormat.ONNX:
        return None
    path = fetch(member.prepare, cache).path
    signature = read_signature(path, ModelFormat.ONNX)
    takes_any_photo = [tensor.shape for tensor in signature.inputs] == [(-1, -1, -1, 3)]
    if not takes_any_photo:
        return None
    graph = open_network(path, ModelFormat.ONNX)

    def run(photo: Path) -> Array:
        with open_image(photo, photo.name) as file:
            pixels, *_ = graph(np.asarray(file.decode().convert("RGB"))[np.newaxis]).values()
        return pixels if pixels.shape[1] == 3 else np.moveaxis(pixels, -1, 1)

    return run


def restore_boxes(request: LibraryCheckRequest, output: str, boxes: Array) -> Array:
    """Pass a member's served boxes back through the server's transforms, which map them to the photos' pixels."""
    photos = request.photos
    assert photos is not None
    chain = load_chain(
        ChainSpec(photos.transforms, request.inputs, request.outputs, request.members, request.combination, Serving())
    )

    def restore(row: int, served: Array) -> Array:
        with open_image(photos.files[row], photos.files[row].name) as file:
            width, height = file.size
        item = {chain.signature.inputs[0].name: np.zeros((height, width, 3), np.uint8)}  # only its size matters
        return chain.run(item, lambda _: {output: served[np.newaxis]}, [output])[output]

    return np.stack(list(map(restore, request.data.rows, boxes)))
