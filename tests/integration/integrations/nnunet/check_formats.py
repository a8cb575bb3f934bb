"""The transform reads and writes each format as nnU-Net does. `test_scan_formats.py` runs this in its environment."""

from __future__ import annotations

import io
import logging
from pathlib import Path

import numpy as np
import pytest
import SimpleITK
import skimage.io
import torch
from nnunetv2.inference.export_prediction import export_prediction_from_logits
from nnunetv2.utilities.plans_handling.plans_handler import PlansManager

from ensemble_runtime.integrations.nnunet.headers import read_header
from ensemble_runtime.integrations.nnunet.masks import decode_mask_file
from ensemble_runtime.programs.transforms.base import InvalidItemError, ItemTooLargeError
from ensemble_runtime.programs.transforms.item_warnings import attribute_warnings
from support.nnunet.chains import compute_logits, load_scan_chain, read_item, segment
from support.nnunet.untrained import Untrained, describe_dataset, describe_plans
from support.nnunet.volumes import draw_scan

MASK = frozenset({"mask"})
VOXELS = draw_scan((14, 20, 26), 6, seed=0)
TURNED = (0, 0, 1, 1, 0, 0, 0, 1, 0)
IMAGES = {"patch": (16, 16), "reader": "NaturalImage2DIO"}
MODELS = [
    Untrained(file_ending=".nrrd"),
    Untrained(file_ending=".mha"),
    Untrained(file_ending=".gipl"),
    Untrained(file_ending=".nrrd", reader="SimpleITKIOWithReorient", patch=(16, 16)),
    Untrained(file_ending=".nii.gz", reader="NibabelIOWithReorient", patch=(16, 16)),
    Untrained(file_ending=".png", **IMAGES),
    Untrained(file_ending=".png", channels=3, **IMAGES),
    Untrained(file_ending=".bmp", **IMAGES),
    Untrained(file_ending=".tif", channels=3, **IMAGES),
]
each_model = pytest.mark.parametrize("model", MODELS, ids=lambda m: f"{m.reader}-{m.channels}{m.file_ending}")


def write_volume(path: Path, voxels: np.ndarray = VOXELS, origin: float = 12.5, *, is_compressed: bool = False) -> Path:
    image = SimpleITK.GetImageFromArray(voxels)
    image.SetSpacing((0.8, 1.2, 4.0))
    image.SetOrigin((origin, -30.0, 7.25))
    image.SetDirection(TURNED)
    SimpleITK.WriteImage(image, str(path), is_compressed)
    return path


def write_scan(model: Untrained, folder: Path) -> Path:
    path = folder / f"case_0000{model.file_ending}"
    if model.reader != "NaturalImage2DIO":
        return write_volume(path)
    pixels = np.random.default_rng(0).integers(1, 255, (20, 26, model.channels), np.uint8)
    skimage.io.imsave(path, pixels.squeeze())
    return path


def load_chain_for(model: Untrained, folder: Path):
    return load_scan_chain(model, folder, channelsInOneFile=model.channels > 1)


def export_with_nnunet(model: Untrained, scan: Path) -> None:
    """Write the files `expected.*` beside a scan, with nnU-Net's own preprocessing and export."""
    plans = PlansManager(describe_plans(model))
    configuration = plans.get_configuration(model.configuration)
    dataset = describe_dataset(model)
    preprocessor = configuration.preprocessor_class(verbose=False)
    volume, _, properties = preprocessor.run_case([str(scan)], None, plans, configuration, dataset)
    logits = torch.from_numpy(compute_logits(volume, model.classes)).half()
    export_prediction_from_logits(
        logits, properties, configuration, plans, dataset, str(scan.parent / "expected"), True
    )


@each_model
def check_files_equal_nnunets(model: Untrained, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ensemble_runtime.integrations.nnunet.labels._CHUNK_VALUES", 500)
    scan = write_scan(model, tmp_path)
    export_with_nnunet(model, scan)
    expected, expected_affine = decode_mask_file((tmp_path / f"expected{model.file_ending}").read_bytes())
    assert len(np.unique(expected)) > 1
    chain = load_chain_for(model, tmp_path)

    for wanted in (MASK, MASK | {"probabilities"}):
        files = segment(chain, read_item(chain, scan), wanted)
        labels, affine = decode_mask_file(files["mask"].tobytes())
        np.testing.assert_array_equal(labels, expected)
        np.testing.assert_array_equal(affine, expected_affine)
    probabilities = np.load(io.BytesIO(files["probabilities"]))["probabilities"]
    np.testing.assert_allclose(probabilities, np.load(tmp_path / "expected.npz")["probabilities"], atol=1e-6)


@each_model
def check_header_predicts_what_the_reader_returns(model: Untrained, tmp_path: Path) -> None:
    scan = write_scan(model, tmp_path)
    voxels, properties = PlansManager(describe_plans(model)).image_reader_writer_class().read_images([str(scan)])
    header = read_header(scan, model.reader)
    assert (header.channels, *header.size) == voxels.shape
    assert header.spacing == pytest.approx(properties["spacing"])


@each_model
@pytest.mark.parametrize("share", [0.02, 0.8])
def check_truncated_file_is_rejected(model: Untrained, share: float, tmp_path: Path) -> None:
    scan = write_scan(model, tmp_path)
    content = scan.read_bytes()
    scan.write_bytes(content[: int(share * len(content))])
    chain = load_chain_for(model, tmp_path)
    with pytest.raises(InvalidItemError) as error:
        segment(chain, read_item(chain, scan))
    assert "scan-" not in str(error.value)


@pytest.mark.parametrize("ending", [".nrrd", ".mha"])
def check_compressed_file_is_read_unless_it_is_truncated(ending: str, tmp_path: Path) -> None:
    chain = load_scan_chain(Untrained(file_ending=ending), tmp_path)
    scan = write_volume(tmp_path / f"case{ending}", is_compressed=True)
    segment(chain, read_item(chain, scan))
    scan.write_bytes(scan.read_bytes()[:-2000])
    with pytest.raises(InvalidItemError):
        segment(chain, read_item(chain, scan))


@pytest.mark.parametrize(("ending", "header"), [(".nrrd", "case.nhdr"), (".mha", "case.mhd")])
def check_header_that_names_another_file_is_rejected(ending: str, header: str, tmp_path: Path) -> None:
    chain = load_scan_chain(Untrained(file_ending=ending), tmp_path)
    scan = write_volume(tmp_path / header)
    scan.write_text(scan.read_text().replace("case.raw", str(tmp_path / "case.raw")) + "\n")
    with pytest.raises(InvalidItemError, match="image: got a header without voxels"):
        chain.estimate_memory(read_item(chain, scan), MASK)


@pytest.mark.parametrize("ending", [".nrrd", ".mha", ".gipl"])
def check_nan_voxel_is_rejected(ending: str, tmp_path: Path) -> None:
    voxels = VOXELS.astype(np.float32)
    voxels[3, 4, 5] = np.nan
    chain = load_scan_chain(Untrained(file_ending=ending), tmp_path)
    with pytest.raises(InvalidItemError, match="NaN"):
        segment(chain, read_item(chain, write_volume(tmp_path / f"case{ending}", voxels)))


def check_other_format_and_other_colors_are_rejected(tmp_path: Path) -> None:
    chain = load_scan_chain(Untrained(file_ending=".png", **IMAGES), tmp_path)
    with pytest.raises(InvalidItemError, match="image: not a PNG file"):
        segment(chain, read_item(chain, write_volume(tmp_path / "case.nrrd")))
    color = write_scan(Untrained(file_ending=".png", channels=3, **IMAGES), tmp_path)
    with pytest.raises(InvalidItemError, match="got 3 channels in one file, expected 1"):
        segment(chain, read_item(chain, color))


def check_scan_that_fits_only_without_probabilities_gets_that_remedy(tmp_path: Path) -> None:
    model = Untrained(file_ending=".png", classes=100, **IMAGES)
    skimage.io.imsave(tmp_path / "case.png", np.ones((1000, 1000), np.uint8), check_contrast=False)
    chain = load_scan_chain(model, tmp_path, totalScanMemoryMib=700)
    item = read_item(chain, tmp_path / "case.png")
    chain.estimate_memory(item, MASK)
    with pytest.raises(ItemTooLargeError, match="request only the mask"):
        chain.estimate_memory(item, frozenset({"uncertainty"}))


def check_warnings_name_the_request_and_no_temporary_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    chain = load_scan_chain(Untrained(file_ending=".nii", channels=2), tmp_path)
    first = write_volume(tmp_path / "a.nii")
    second = write_volume(tmp_path / "b.nii", origin=99)
    # ITK itself warns about a matrix that disagrees with the spacing.
    content = bytearray(second.read_bytes())
    content[280:328] = (np.frombuffer(content, "<f4", 12, 280) * 2).tobytes()
    second.write_bytes(content)

    with attribute_warnings("liver_7"), caplog.at_level(logging.WARNING):
        segment(chain, read_item(chain, first, second))

    assert any("same origin" in message for message in caplog.messages)
    assert any("image_0001.nii" in message for message in caplog.messages)
    assert all("liver_7" in message for message in caplog.messages)
    assert "scan-" not in caplog.text + "".join(capfd.readouterr())
