"""Files as items: their listing, the names of their results, and the check of those when a run resumes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.config.transforms.photo import MEDIA_TYPES
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.server import ServedModel, TensorMetadata
from ensemblectl.data.file_layout import Item
from ensemblectl.data.inputs import DataOptions
from ensemblectl.data.items import is_item_data, list_items, to_file_inputs
from ensemblectl.data.result_files import ResultFileWriter
from ensemblectl.running.score.dataset import split_items
from ensemblectl.running.score.parts import PartStore

PHOTO = TensorMetadata("image", Datatype.UINT8, (-1, -1, 3), media_types=("image/jpeg", "image/png"))
MASK = TensorSpec(name="mask", datatype=Datatype.INT32, shape=(-1, -1))
SERVER = ServedModel("", "net", (PHOTO,), 1, None, outputs={"mask": MASK}, transforms=("Photo",))


def list_folder(folder: Path, *names: str) -> list[Item] | None:
    folder.mkdir(exist_ok=True)
    for name in names:
        (folder / name).write_bytes(b"content")
    return list_items([str(folder)], SERVER, DataOptions())


def test_every_item_has_a_stem_of_its_own(tmp_path: Path) -> None:
    items = list_folder(tmp_path, "a.jpg", "a.png", "a.png.jpg", "b.jpg")

    assert [item.stem for item in items] == ["a.jpg", "a.png", "a.png.jpg", "b"]
    assert is_item_data(tmp_path)


@pytest.mark.parametrize(
    ("name", "media_types", "max_bytes", "is_converted"),
    [
        ("a.bmp", MEDIA_TYPES, None, False),
        ("a.bmp", MEDIA_TYPES, 1000, True),
        ("a.bmp", PHOTO.media_types, None, True),
        ("a.ico", MEDIA_TYPES, None, True),
    ],
    ids=["accepted", "too large", "earlier server", "rare format"],
)
def test_image_is_converted_only_if_the_server_would_reject_it(
    tmp_path: Path, name: str, media_types: tuple[str, ...], max_bytes: int | None, is_converted: bool
) -> None:
    Image.new("RGB", (64, 64)).save(tmp_path / name)
    server = replace(SERVER, inputs=(replace(PHOTO, media_types=media_types),), max_body_bytes=max_bytes)
    (file,) = to_file_inputs(list_folder(tmp_path), server)["image"]
    assert file.read().startswith(b"\x89PNG") == is_converted


def test_arrays_are_sent_as_tensors(tmp_path: Path) -> None:
    assert list_folder(tmp_path, "pixels.npy") is None
    assert not is_item_data(tmp_path)


@pytest.mark.parametrize(("largest", "path"), [(255, "a.png"), (256, "a.npy")])
def test_mask_is_a_png_only_if_its_labels_fit(largest: int, path: str) -> None:
    written = {}
    stored = ResultFileWriter(SERVER, ["mask"]).store("a", {"mask": np.array([[[0, largest]]])}, written.__setitem__)

    assert stored["mask"].tolist() == list(written) == [path]


@pytest.mark.parametrize("stem", ["../outside", "/outside", "taken"])
def test_result_neither_leaves_the_folder_nor_replaces_another(stem: str) -> None:
    written = {}
    writer = ResultFileWriter(SERVER, ["mask"])
    outputs = {"mask": np.zeros((1, 2, 2), np.int32)}
    writer.store("taken", outputs, written.__setitem__)

    with pytest.raises(DataError):
        writer.store(stem, outputs, written.__setitem__)
    assert list(written) == ["taken.png"]


@pytest.mark.parametrize("fault", [None, "deleted", "changed"])
def test_unit_is_redone_unless_its_result_files_are_intact(tmp_path: Path, fault: str | None) -> None:
    dataset = split_items(list_folder(tmp_path / "photos", "a.jpg"))
    out = tmp_path / "out"
    store = PartStore.open(str(out), dataset, {})
    with store.begin(dataset.units[0]) as part:
        part.file.write(b"table")
        part.commit(1, result_files={"mask/a.png": store.write_result_file("mask/a.png", b"mask")})
    store.finish()
    if fault == "deleted":
        (out / "mask/a.png").unlink()
    elif fault == "changed":
        (out / "mask/a.png").write_bytes(b"task")

    resumed = PartStore.open(str(out), dataset, {})

    assert len(resumed.pending) == (fault is not None)
    assert (out / "_SUCCESS").exists() == (fault is None)
