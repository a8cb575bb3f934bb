"""The transform Photo, against the preprocessing of torchvision, timm and transformers."""

from __future__ import annotations

import subprocess
import sys
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image, ImageOps
from torchvision import transforms

from ensemble_runtime.config.transforms.photo import PhotoOptions, set_reduced_decoding
from ensemble_runtime.config.transforms.spec import TransformSpec
from ensemble_runtime.data.vision import photo_pixels
from ensemble_runtime.programs.transforms.base import InvalidItemError, ItemTooLargeError
from ensemble_runtime.programs.transforms.vision import photo_outputs
from ensemble_runtime.util.images.image_files import open_image
from ensemble_runtime.util.images.image_formats import FORMAT_NAMES
from support.vision import (
    BOXES,
    SCORES,
    build_chain,
    declare_image,
    declare_mask,
    declare_png_size,
    detect_colors,
    encode_photo,
    make_photo,
)

SIZES = [(61, 40), (33, 90), (32, 32), (11, 7), (203, 120), (97, 41)]


def prepare_row(content: np.ndarray, image: Any = None, **options: Any) -> np.ndarray:
    chain = build_chain({"Photo": options}, [image or declare_image(24, 24, 3)], [SCORES])
    (row,) = chain.start({"image": content}).take_rows(8)
    return row.inputs["image"]


def make_noise(size: tuple[int, int]) -> Image.Image:
    return Image.fromarray(np.random.default_rng(0).integers(0, 256, (size[1], size[0], 3), np.uint8))


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("resize", [[27], [24], [24, 24], [29, 33]])
def test_files_and_raw_pixels_equal_torchvision(size: tuple[int, int], resize: list[int]) -> None:
    image = make_noise(size)
    expected = transforms.CenterCrop(24)(transforms.Resize(resize)(image))
    for content in (encode_photo(image), np.asarray(image)):
        np.testing.assert_array_equal(prepare_row(content, resize=[{"size": resize}]), expected)


@pytest.mark.parametrize("size", SIZES)
def test_float_rows_equal_timm(size: tuple[int, int]) -> None:
    from timm.data import create_transform

    image = make_noise(size)
    expected = create_transform(24, crop_pct=0.875, interpolation="bicubic")(image)
    resize = [{"size": [27], "interpolation": "Bicubic"}]
    row = prepare_row(encode_photo(image), declare_image(3, 24, 24, datatype="FP32"), resize=resize, pixels="imagenet")
    np.testing.assert_allclose(row, expected, atol=1e-6)


@pytest.mark.parametrize("size", SIZES)
def test_rows_equal_transformers(size: tuple[int, int]) -> None:
    from transformers import CLIPImageProcessorPil

    image = make_noise(size)
    processor = CLIPImageProcessorPil(size={"shortest_edge": 27}, crop_size=24, do_rescale=False, do_normalize=False)
    resize = [{"size": [27], "interpolation": "Bicubic", "cropRounding": "Down"}]
    row = prepare_row(encode_photo(image), declare_image(3, 24, 24), resize=resize)
    np.testing.assert_array_equal(row, processor(image)["pixel_values"][0])


@pytest.mark.parametrize("size", [*SIZES, (48, 40), (1400, 800), (1500, 1)])
@pytest.mark.parametrize("mode", ["RGB", "L"])
def test_rows_equal_opencv(size: tuple[int, int], mode: str) -> None:
    import cv2

    file = encode_photo(make_noise(size).convert(mode))
    pixels = cv2.imdecode(file, cv2.IMREAD_UNCHANGED)
    image = declare_image(20, 24, len(mode))
    whole = {"interpolation": "OpenCVLinear"}
    row = prepare_row(file, image, resize=[whole], channelOrder="BGR")
    np.testing.assert_array_equal(row.squeeze(), cv2.resize(pixels, (24, 20)))

    width, height = (round(side * 27 / min(size)) for side in size)
    cropped = cv2.resize(pixels, (width, height))[(height - 20) // 2 :, (width - 24) // 2 :][:20, :24]
    row = prepare_row(file, image, resize=[whole | {"size": [27], "cropRounding": "Down"}], channelOrder="BGR")
    np.testing.assert_array_equal(row.squeeze(), cropped)


def test_opencv_resizing_excludes_reduced_decoding() -> None:
    options = {"resize": [{"interpolation": "OpenCVLinear"}], "reducedDecoding": True}
    with pytest.raises(ValueError, match="reducedDecoding"):
        build_chain({"Photo": options}, [declare_image(24, 24, 3)], [SCORES])


@pytest.mark.parametrize("size", [(1500, 1), (2, 3001), (1400, 800)])
def test_narrow_and_large_photos_differ_from_torchvision_only_by_rounding(size: tuple[int, int]) -> None:
    image = make_noise(size)
    expected = np.asarray(transforms.CenterCrop(24)(transforms.Resize(27)(image)), int)
    assert np.abs(prepare_row(encode_photo(image), resize=[{"size": [27]}]) - expected).max() <= 1


@pytest.mark.parametrize(
    ("mode", "file_format", "options"),
    [
        ("CMYK", "JPEG", {}),
        ("L", "JPEG", {}),
        ("RGB", "JPEG", {"progressive": True}),
        ("RGB", "MPO", {"save_all": True, "append_images": [Image.new("RGB", (8, 8))]}),
        ("RGBA", "PNG", {}),
        ("LA", "PNG", {}),
        ("P", "PNG", {"transparency": 0}),
        ("1", "PNG", {}),
    ],
)
def test_files_of_phones_and_editors_equal_torchvision(mode: str, file_format: str, options: Any) -> None:
    file = encode_photo(make_photo(300, 200).convert(mode), file_format, **options)
    expected = np.asarray(transforms.Resize((24, 24))(Image.open(BytesIO(file.tobytes())).convert("RGB")), int)
    with_trailer = np.append(file, np.frombuffer(b"the video of a motion photo", np.uint8))
    np.testing.assert_array_equal(prepare_row(with_trailer), expected)
    assert np.abs(prepare_row(with_trailer, reducedDecoding=True) - expected).mean() < 2


def test_each_input_gets_its_own_preprocessing() -> None:
    image = make_noise((61, 40))
    inputs = [declare_image(8, 8, 3, name="small"), declare_image(1, 12, 16, name="gray")]
    chain = build_chain({"Photo": {"resize": [{"input": "small", "size": [10]}]}}, inputs, [SCORES])
    (row,) = chain.start({"image": encode_photo(image)}).take_rows(8)
    np.testing.assert_array_equal(row.inputs["small"], transforms.CenterCrop(8)(transforms.Resize(10)(image)))
    np.testing.assert_array_equal(row.inputs["gray"][0], transforms.Resize((12, 16))(image.convert("L")))
    assert PhotoOptions().keeps_outputs(chain.row_signature)


@pytest.mark.parametrize("orientation", range(1, 9))
def test_reduced_decoding_changes_pixels_slightly_and_only_on_request(orientation: int) -> None:
    exif = Image.Exif()
    exif[274] = orientation
    file = encode_photo(make_photo(649, 457), "JPEG", quality=95, subsampling=0, exif=exif)  # 8 divides neither side
    upright = ImageOps.exif_transpose(Image.open(BytesIO(file.tobytes())))
    expected = np.asarray(transforms.CenterCrop(24)(transforms.Resize(24)(upright)), int)
    np.testing.assert_array_equal(prepare_row(file, resize=[{"size": [24]}]), expected)
    differences = np.abs(prepare_row(file, resize=[{"size": [24]}], reducedDecoding=True) - expected)
    assert 0 < differences.mean() < 1


@pytest.mark.parametrize("seed", range(30))
def test_verify_knows_which_files_are_decoded_at_a_reduced_size(seed: int) -> None:
    random = np.random.default_rng(seed)
    exif = Image.Exif()
    exif[274] = int(random.integers(1, 9))
    file = encode_photo(make_noise(tuple(random.integers(60, 300, 2))), "JPEG" if seed % 5 else "PNG", exif=exif)
    resize = [{"size": [[27], [24, 24], [29, 41]][seed % 3]}]
    chain = build_chain({"Photo": {"resize": resize, "reducedDecoding": True}}, [declare_image(24, 24, 3)], [SCORES])
    with open_image(BytesIO(file.tobytes()), "photo") as image:
        minimum = chain.transforms[0].options.find_reduced_size(image, chain.row_signature)
    is_changed = (prepare_row(file, resize=resize, reducedDecoding=True) != prepare_row(file, resize=resize)).any()
    assert is_changed == (minimum is not None)


def test_reference_of_verify_decodes_in_full() -> None:
    served = [
        TransformSpec(type="Photo", options={"maxPixels": 9, "reducedDecoding": True}),
        TransformSpec(type="Flips"),
    ]
    reference, flips = set_reduced_decoding(served, is_enabled=False)
    assert reference.parse_options() == PhotoOptions(max_pixels=9, reduced_decoding=False)
    assert flips == served[1]


@pytest.mark.parametrize(
    ("shape", "options"),
    [((64, 96, 3), {}), ((64, 64, 3), {"resize": [{"size": [72]}]}), ((-1, -1, 3), {"longestSide": 100})],
)
def test_boxes_are_in_the_pixels_of_the_photo(shape: tuple[int, ...], options: Any) -> None:
    pixels = np.zeros((600, 900, 3), np.uint8)
    pixels[150:450, 300:500, 1] = 255
    chain = build_chain({"Photo": options}, [declare_image(*shape)], [BOXES])
    boxes = chain.run({"image": encode_photo(Image.fromarray(pixels), "JPEG")}, detect_colors)["boxes"]
    np.testing.assert_allclose(boxes[0, :4], [300, 150, 500, 450], atol=5)  # half a pixel of the input
    assert not boxes[1:].any()
    assert not PhotoOptions().keeps_outputs(chain.row_signature)


def test_relative_boxes_become_pixels() -> None:
    relative = np.zeros((1, 20, 6), np.float32)
    relative[0, 0] = (0.1, 0.5, 0.3, 1.2, 0.9, 2)
    chain = build_chain({"Photo": {}}, [declare_image(8, 8, 3)], [{**BOXES, "detection": {"layout": "DETR"}}])
    boxes = chain.run({"image": np.zeros((50, 200, 3), np.uint8)}, lambda _: {"boxes": relative})["boxes"]
    np.testing.assert_allclose(boxes[0], (20, 25, 60, 50, 0.9, 2), rtol=1e-6)


def test_masks_have_the_size_of_the_photo(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(photo_outputs, "_STRIP_ELEMENTS", 5000)
    probabilities = torch.randn(1, 3, 6, 8, generator=torch.Generator().manual_seed(0)).softmax(1)
    expected = torch.nn.functional.interpolate(probabilities, (151, 203), mode="bilinear")[0].numpy()
    chain = build_chain({"Photo": {}}, [declare_image(12, 16, 3)], declare_mask(3, 6, 8))
    item = {"image": encode_photo(make_photo(203, 151), "JPEG")}

    def predict(_: Any) -> dict[str, np.ndarray]:
        return {"probabilities": probabilities.numpy()}

    result = chain.run(item, predict)
    assert list(result) == ["mask"]
    assert (result["mask"] == expected.argmax(0)).mean() > 0.9999
    np.testing.assert_allclose(chain.run(item, predict, ["probabilities"])["probabilities"], expected, atol=1e-5)


def test_photo_windows_and_flips_compose(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(photo_pixels, "_STRIP_PIXELS", 1000)
    image = make_photo(83, 50)
    steps = {"Photo": {}, "SlidingWindows": {}, "Flips": {"axes": [0, 1]}}
    chain = build_chain(steps, [declare_image(3, 32, 32)], declare_mask(3, 32, 32))
    result = chain.run({"image": encode_photo(image)}, lambda rows: {"probabilities": rows["image"] / 255})
    np.testing.assert_array_equal(result["mask"], np.asarray(image).argmax(-1))


def test_example_is_a_photo() -> None:
    chain = build_chain({"Photo": {}}, [declare_image(8, 8, 3)], [SCORES])
    file = chain.transforms[0].make_example()["image"]
    assert Image.open(BytesIO(file.tobytes())).size == (1920, 1080)
    assert 1 < 8 * len(file) / (1920 * 1080) < 3


@pytest.mark.parametrize("content", [b"", b"GIF89a", encode_photo(make_photo(64, 64), "JPEG").tobytes()[:-200]])
def test_corrupt_file_is_an_invalid_item(content: bytes) -> None:
    with pytest.raises(InvalidItemError, match="image: ") as error:
        prepare_row(np.frombuffer(content, np.uint8))
    assert not isinstance(error.value, ItemTooLargeError)


@pytest.mark.parametrize("kind", ["WEBP", "BMP", "GIF", "TIFF", "JPEG2000", "PPM", "TGA"])
def test_other_formats_equal_pillow_within_the_same_limit(kind: str) -> None:
    file = encode_photo(make_noise((24, 24)), kind)
    np.testing.assert_array_equal(prepare_row(file), Image.open(BytesIO(file.tobytes())).convert("RGB"))
    with pytest.raises(ItemTooLargeError, match="maxPixels"):
        prepare_row(file, maxPixels=500)


@pytest.mark.parametrize("mode", ["L", "P", "RGBA"])
@pytest.mark.parametrize("options", [{}, {"rle": True, "id_section": b"camera"}])
def test_each_type_of_tga_is_recognized(mode: str, options: dict[str, object]) -> None:
    photo = make_noise((24, 24)).convert(mode)
    np.testing.assert_array_equal(prepare_row(encode_photo(photo, "TGA", **options)), photo.convert("RGB"))


def test_unsupported_format_gets_the_list_of_formats() -> None:
    with pytest.raises(InvalidItemError, match=FORMAT_NAMES):
        prepare_row(encode_photo(make_noise((24, 24)), "EPS"))


def test_small_tiff_with_huge_tiles_is_rejected() -> None:
    # Pillow writes no tiles, so two private tags are renamed to TileWidth and TileLength.
    content = encode_photo(Image.new("RGB", (24, 24)), "TIFF", tiffinfo={65000: 16384, 65001: 16384}).tobytes()
    for private, tag in ((65000, 322), (65001, 323)):
        content = content.replace(private.to_bytes(2, "little"), tag.to_bytes(2, "little"))
    with pytest.raises(InvalidItemError, match="tiles"):
        prepare_row(np.frombuffer(content, np.uint8))


def write_png_header(path: Path, width: int, height: int) -> Path:
    declare_png_size(width, height).tofile(path)
    return path


RUN_UNDER_MEMORY_CAP = """
import resource, sys, time
from pathlib import Path
import numpy as np
from support.vision import SCORES, build_chain, declare_image, declare_mask

options = {"resize": [{"size": [256]}], "reducedDecoding": True}
classifier = build_chain({"Photo": options}, [declare_image(224, 224, 3)], [SCORES])
segmenter = build_chain({"Photo": {}}, [declare_image(8, 8, 3)], declare_mask(21, 8, 8))
mapped = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (mapped + 2**26, mapped + 2**26))
for path in map(Path, sys.argv[1:]):
    chain, wanted = (segmenter, "probabilities") if path.stem == "mask" else (classifier, "scores")
    start = time.process_time()
    try:
        chain.start({"image": np.fromfile(path, np.uint8)}, [wanted]).take_rows(1)
        outcome = "accepted"
    except Exception as error:
        outcome = type(error).__name__
    print(outcome if time.process_time() - start < 1 else "slow")
"""


@pytest.mark.lengthy
def test_limits_hold_within_64_mib(tmp_path: Path) -> None:
    Image.new("RGB", (1024, 1)).save(tmp_path / "line.png")
    Image.new("RGB", (1, 65535)).save(tmp_path / "column.png")
    Image.new("L", (8000, 8000)).save(tmp_path / "largest.jpg")
    accepted = sorted(tmp_path.iterdir())
    rejected = [
        write_png_header(tmp_path / "pixels.png", 8001, 8000),
        write_png_header(tmp_path / "warning.png", 10_000, 10_000),
        write_png_header(tmp_path / "bomb.png", 60_000, 60_000),
        write_png_header(tmp_path / "side.png", 60_000_000, 1),
        write_png_header(tmp_path / "mask.png", 4000, 4000),
    ]
    command = [sys.executable, "-c", RUN_UNDER_MEMORY_CAP, *accepted, *rejected]
    done = subprocess.run(command, cwd=Path(__file__).parents[4], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["accepted"] * 3 + ["ItemTooLargeError"] * 5


MEASURE_LARGEST_ITEMS = """
import re, sys
from pathlib import Path
import numpy as np
from ensemble_runtime.models.devices.resources import trim_heap
from support.vision import BOXES, build_chain, declare_image, declare_mask

def read_memory(field):
    return 1024 * int(re.search(field + r":\\s*(\\d+)", Path("/proc/self/status").read_text())[1])

photo = {"maxPixels": 2000 * 2000, "maxOutputElements": 8 * 2000 * 2000}
windows = {"maxOutputElements": 8 * 2000 * 2000}
floats = [declare_image(3, 256, 256, datatype="FP32")]
masks = declare_mask(8, 256, 256)[:1]
for steps, outputs in [
    ({"Photo": photo | {"pixels": "imagenet"}}, masks),
    ({"Photo": photo | {"pixels": "imagenet"}, "SlidingWindows": windows}, masks),
    ({"Photo": photo | {"pixels": "imagenet"}, "SlidingWindows": windows}, [BOXES]),
]:
    chain = build_chain(steps, floats, outputs)
    result = {outputs[0]["name"]: np.zeros((1, *outputs[0]["shape"]), np.float32)}
    item = {"image": np.fromfile(sys.argv[1], np.uint8)}
    trim_heap()
    Path("/proc/self/clear_refs").write_text("5")
    before = read_memory("VmRSS")
    chain.run(item, lambda rows: result, batch_size=1)
    estimate = sum(step.options.estimate_item_bytes(step.context.parts) for step in chain.transforms)
    print((read_memory("VmHWM") - before) / estimate)
"""


@pytest.mark.lengthy
def test_pods_request_about_the_memory_of_the_largest_item(tmp_path: Path) -> None:
    Image.new("RGB", (2000, 2000)).save(tmp_path / "largest.jpg")
    command = [sys.executable, "-c", MEASURE_LARGEST_ITEMS, tmp_path / "largest.jpg"]
    done = subprocess.run(command, cwd=Path(__file__).parents[4], capture_output=True, text=True, check=True)
    ratios = list(map(float, done.stdout.split()))
    assert len(ratios) == 3
    assert all(0.6 < ratio < 1.4 for ratio in ratios), ratios  # the pod also requests the profiled memory


@pytest.mark.parametrize(
    ("options", "inputs", "outputs", "message"),
    [
        ({}, [declare_image(3, 8, 8, datatype="FP32")], [SCORES], "`pixels`: missing"),
        ({}, [declare_image(5, 8, 8)], [SCORES], "1 or 3 channels"),
        ({"resize": [{"size": [7]}]}, [declare_image(8, 8, 3)], [SCORES], "expected at least"),
        ({"resize": [{"input": "other"}]}, [declare_image(8, 8, 3)], [SCORES], "got the input 'other'"),
        ({"resize": [{"size": [8]}]}, [declare_image(8, 8, 3)], declare_mask(2, 8, 8), "cropped photo"),
        ({}, [declare_image(8, 8, 3), declare_image(9, 9, 3, name="large")], [BOXES], "different inputs"),
    ],
)
def test_invalid_manifests(options: Any, inputs: Any, outputs: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        build_chain({"Photo": options}, inputs, outputs)
