"""`ensemblectl up` serves a folder that nnU-Net trained on synthetic volumes."""

from __future__ import annotations

import base64
import gzip
import http.client
import io
import json
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import numpy as np
import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from ensemble_runtime.errors import DataError
from support.fixed_profiles import OPENVINO, pin_plan
from support.main_job import assert_engine_serves
from support.nnunet.commands import NAME, import_folder, post_scan, run_ensemblectl, serve
from support.nnunet.folders import provide_two_folds
from support.nnunet.volumes import decode_volume, draw_scan, encode_header, encode_volume
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(1800)
SMALL = draw_scan((16, 16, 16), 4, seed=0)
LONG_SIZE = (160, 160, 160)
"""A scan of this size needs 110,000 predictions."""
NOT_FINITE = "image: got NaN or infinite voxels"


def replace_one_voxel(value: float, dtype: type = np.float32) -> np.ndarray:
    voxels = SMALL.astype(dtype)
    voxels[3, 4, 5] = value
    return voxels


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    manifest = import_folder(provide_two_folds().folder, tmp_path_factory.mktemp("two-folds"))
    ensemble = yaml.safe_load(manifest.read_text())
    ensemble["spec"]["transforms"][0]["options"]["totalScanMemoryMib"] = 384  # for one scan of LONG_SIZE
    manifest.write_text(yaml.safe_dump(ensemble))
    with serve(pin_plan(manifest, engine=OPENVINO)) as server:
        yield server.url


@pytest.fixture(scope="module")
def scan() -> Path:
    """A rotated scan that must be cropped and resampled."""
    return provide_two_folds().images / "scan_1_0000.nii.gz"


@pytest.fixture(scope="module")
def expected() -> Path:
    return provide_two_folds().expected


@pytest.mark.extended
@pytest.mark.readme("docs/recipes/nnunet.md")
@pytest.mark.parametrize("encode", [bytes, gzip.decompress], ids=["nii.gz", "nii"])
def test_served_masks_equal_those_of_nnunetv2_predict(url: str, expected: Path, encode: Callable) -> None:
    is_equal = []
    for scan in sorted(provide_two_folds().images.iterdir()):
        status, body = post_scan(url, encode(scan.read_bytes()))
        assert status == 200, body
        mask = decode_volume(body)
        reference = decode_volume((expected / scan.name.replace("_0000", "")).read_bytes())
        assert set(np.unique(reference.voxels)) == {0, 1, 2}
        assert mask.geometry == decode_volume(scan.read_bytes()).geometry
        is_equal.append((mask.voxels == reference.voxels).ravel())
    share = np.concatenate(is_equal).mean()
    print(f"{share:.4%} of the voxels are equal")
    assert share >= 0.9999
    assert_engine_serves(url, NAME, OPENVINO)


@pytest.mark.slow
def test_probabilities_and_uncertainty_come_on_request(url: str, scan: Path, expected: Path) -> None:
    reference = np.load(expected / "scan_1.npz")["probabilities"]
    _, body = post_scan(url, scan.read_bytes(), "output=probabilities")
    np.testing.assert_allclose(np.load(io.BytesIO(body))["probabilities"], reference, atol=0.01)

    _, body = post_scan(url, scan.read_bytes(), "output=uncertainty")
    uncertainty = decode_volume(body)
    entropy = -(reference * np.log(np.maximum(reference, 1e-30))).sum(axis=0)
    np.testing.assert_allclose(uncertainty.voxels, 100 * entropy / np.log(3), atol=1.5)
    assert uncertainty.geometry == decode_volume(scan.read_bytes()).geometry


@pytest.mark.extended
@pytest.mark.parametrize(
    ("content", "message"),
    [
        pytest.param(encode_volume(SMALL)[:2000], "truncated", id="truncated"),
        pytest.param(gzip.decompress(encode_volume(SMALL))[:2000], "truncated", id="truncated without gzip"),
        pytest.param(encode_volume(np.stack([SMALL, SMALL])), "2 channels", id="channels"),
        pytest.param(encode_header((30_000, 30_000, 30_000)), "maxVoxels", id="oversized header"),
        pytest.param(encode_volume(SMALL, spacing=1000), "millimetres", id="huge when resampled"),
        pytest.param(encode_volume(SMALL, spacing=0.001), "millimetres", id="empty when resampled"),
        pytest.param(encode_volume(np.full(SMALL.shape, np.nan, np.float32)), NOT_FINITE, id="NaN"),
        pytest.param(encode_volume(replace_one_voxel(np.nan)), NOT_FINITE, id="one NaN"),
        pytest.param(encode_volume(replace_one_voxel(np.nan, np.float64)), NOT_FINITE, id="one NaN in FP64"),
        pytest.param(gzip.decompress(encode_volume(replace_one_voxel(np.nan))), NOT_FINITE, id="NaN without gzip"),
        pytest.param(encode_volume(replace_one_voxel(np.inf)), NOT_FINITE, id="infinite"),
        pytest.param(encode_volume(replace_one_voxel(-np.inf)), NOT_FINITE, id="negative infinite"),
        pytest.param(encode_volume(SMALL * 1e300), "infinite in FP32", id="infinite in FP32"),
        pytest.param(b"a photo", "not a NIfTI file", id="other format"),
    ],
)
def test_bad_scan_gets_a_400(url: str, content: bytes, message: str) -> None:
    status, body = post_scan(url, content)
    assert status == 400, body[:200]
    assert message in json.loads(body)["error"]


@pytest.mark.extended
def test_predict_rejects_a_nan_voxel_with_the_remedy(url: str, tmp_path: Path) -> None:
    scan = tmp_path / "scan.nii.gz"
    scan.write_bytes(encode_volume(replace_one_voxel(np.nan)))
    mask = tmp_path / "mask.nii.gz"
    done = run_ensemblectl("predict", url, "--data", scan, "--save", mask, code=DataError.exit_code)
    message = " ".join(done.stderr.split())
    assert NOT_FINITE in message
    assert "replace them" in message
    assert not mask.exists()


@pytest.mark.slow
def test_each_channel_needs_a_file_on_the_same_grid(imported: Callable[[str], Path]) -> None:
    def post_channels(*files: bytes) -> tuple[int, bytes]:
        inputs = [
            {"name": f"image_{index:04}", "datatype": "BYTES", "shape": [1], "data": [base64.b64encode(file).decode()]}
            for index, file in enumerate(files)
        ]
        return post_scan(server.url, json.dumps({"inputs": inputs}).encode())

    small = encode_volume(SMALL)
    with serve(imported("regions")) as server:
        assert post_channels(small, small)[0] == 200
        rejected = [
            (post_scan(server.url, small), b"image_0001"),
            (post_channels(small), b"image_0001"),
            (post_channels(small, small, small), b"image_0002"),
            (post_channels(small, encode_volume(SMALL[1:])), b"expected one size"),
            (post_channels(small, encode_volume(SMALL, spacing=2)), b"spacing"),
            (post_channels(small, encode_volume(replace_one_voxel(np.nan))), b"image_0001: got NaN"),
        ]
    for (status, body), message in rejected:
        assert status == 400 and message in body, body


@pytest.mark.slow
def test_scan_of_zeros_gets_a_mask(url: str) -> None:
    status, body = post_scan(url, encode_volume(np.zeros_like(SMALL)))
    assert status == 200 and decode_volume(body).voxels.shape == SMALL.shape


@pytest.mark.slow
def test_predict_saves_the_mask(url: str, scan: Path, tmp_path: Path) -> None:
    run_ensemblectl("predict", url, "--data", scan, "--save", tmp_path / "mask.nii.gz")
    assert decode_volume((tmp_path / "mask.nii.gz").read_bytes()).voxels.any()


def read_progress(url: str, request_id: str) -> float | None:
    try:
        with urllib.request.urlopen(f"{url}/v2/ensemble/progress/{request_id}") as response:
            return json.load(response)["progress"]
    except urllib.error.HTTPError as error:
        error.close()
        return None


def read_metric(url: str, name: str, label: str) -> dict[str, float]:
    """Return the samples of a metric, by the value of one label."""
    with urllib.request.urlopen(f"{url}/metrics") as response:
        families = text_string_to_metric_families(response.read().decode())
    samples = [sample for family in families for sample in family.samples if sample.name == name]
    return {sample.labels[label]: sample.value for sample in samples}


@contextmanager
def start_request(url: str, request_id: str, content: bytes) -> Iterator[None]:
    """Send a scan, and cancel it at the end of the block."""
    with closing(http.client.HTTPConnection(url.removeprefix("http://"))) as connection:
        connection.request("POST", f"/v2/models/{NAME}/infer?id={request_id}", content)
        wait_for(lambda: read_progress(url, request_id) is not None, "the request")
        yield


@pytest.mark.extended
def test_scan_waits_for_memory_and_one_that_never_fits_gets_a_413_meanwhile(url: str) -> None:
    def count_started_scans() -> float:
        return sum(read_metric(url, "ensemble_transform_items_total", "worker").values())

    scan = encode_volume(np.ones(LONG_SIZE, np.int16))  # its file is so small that only its memory can hold it back
    too_large = encode_volume(np.ones((16, 16, 16), np.int16), spacing=32)
    before = count_started_scans()
    with ExitStack() as first:
        first.enter_context(start_request(url, "first", scan))
        wait_for(lambda: read_progress(url, "first"), "the first scan's progress")
        with start_request(url, "second", scan):
            status, body = post_scan(url, too_large)
            assert status == 413 and b"totalScanMemoryMib" in body, body
            assert count_started_scans() == before + 1

            first.close()
            wait_for(lambda: read_progress(url, "second"), "the second scan's progress")
    assert post_scan(url, encode_volume(SMALL))[0] == 200


@pytest.mark.extended
def test_metrics_have_the_memory_of_the_transform_worker(url: str) -> None:
    assert read_metric(url, "ensemble_process_resident_bytes", "role")["transform-1"] > 2**27


@pytest.mark.slow
def test_long_request_reports_progress_and_ends_with_its_connection(url: str) -> None:
    def read_load() -> dict[str, float]:
        with urllib.request.urlopen(f"{url}/v2/ensemble/load") as response:
            return json.load(response)

    before = read_load()
    with start_request(url, "long", encode_volume(draw_scan(LONG_SIZE, 8, seed=0))):
        wait_for(lambda: 0 < (read_progress(url, "long") or 0) < 1, "progress")

    def is_canceled() -> bool:
        # The progress also disappears if the request runs to its end, but then it does not count as dropped.
        load = read_load()
        return load["dropped"] > before["dropped"] and load["pending"] == 0 and read_progress(url, "long") is None

    wait_for(is_canceled, "the cancellation")
    assert post_scan(url, encode_volume(SMALL))[0] == 200
