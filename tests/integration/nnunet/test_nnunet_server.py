"""`ensemblectl up` serves a folder that nnU-Net trained on synthetic volumes."""

from __future__ import annotations

import base64
import gzip
import http.client
import io
import json
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from support.nnunet.commands import NAME, post_scan, run_ensemblectl, serve
from support.nnunet.folders import predict_with_nnunet, provide_trained
from support.nnunet.volumes import decode_volume, draw_scan, encode_header, encode_volume
from support.testbed.processes import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
SMALL = draw_scan((16, 16, 16), 4, seed=0)
QUICK_SECONDS = 5


@pytest.fixture(scope="module")
def url(imported: Callable[[str], Path]) -> Iterator[str]:
    with serve(imported("plain")) as server:
        yield server.url


@pytest.fixture(scope="module")
def scan() -> Path:
    """A rotated scan that must be cropped and resampled."""
    return provide_trained("plain").images / "scan_1_0000.nii.gz"


@pytest.fixture(scope="module")
def expected() -> Path:
    return predict_with_nnunet(provide_trained("plain"))


@pytest.mark.parametrize("encode", [bytes, gzip.decompress], ids=["nii.gz", "nii"])
def test_mask_has_the_geometry_of_the_scan(url: str, scan: Path, expected: Path, encode: Callable) -> None:
    status, body = post_scan(url, encode(scan.read_bytes()))
    assert status == 200, body
    mask = decode_volume(body)
    assert mask.geometry == decode_volume(scan.read_bytes()).geometry
    assert np.mean(mask.voxels == decode_volume((expected / "scan_1.nii.gz").read_bytes()).voxels) >= 0.9999


def test_probabilities_and_uncertainty_come_on_request(url: str, scan: Path, expected: Path) -> None:
    reference = np.load(expected / "scan_1.npz")["probabilities"]
    _, body = post_scan(url, scan.read_bytes(), "output=probabilities")
    np.testing.assert_allclose(np.load(io.BytesIO(body))["probabilities"], reference, atol=0.01)

    _, body = post_scan(url, scan.read_bytes(), "output=uncertainty")
    uncertainty = decode_volume(body)
    entropy = -(reference * np.log(np.maximum(reference, 1e-30))).sum(axis=0)
    np.testing.assert_allclose(uncertainty.voxels, 100 * entropy / np.log(3), atol=1.5)
    assert uncertainty.geometry == decode_volume(scan.read_bytes()).geometry


@pytest.mark.parametrize(
    ("content", "message"),
    [
        pytest.param(encode_volume(SMALL)[:2000], "truncated", id="truncated"),
        pytest.param(gzip.decompress(encode_volume(SMALL))[:2000], "truncated", id="truncated without gzip"),
        pytest.param(encode_volume(np.stack([SMALL, SMALL])), "2 channels", id="channels"),
        pytest.param(encode_header((30_000, 30_000, 30_000)), "maxVoxels", id="oversized header"),
        pytest.param(encode_volume(SMALL, spacing=1000), "millimetres", id="huge when resampled"),
        pytest.param(encode_volume(SMALL, spacing=0.001), "millimetres", id="empty when resampled"),
        pytest.param(encode_volume(SMALL * 1e300), "infinite", id="infinite in FP32"),
        pytest.param(b"a photo", "not a NIfTI file", id="other format"),
    ],
)
def test_bad_scan_gets_a_quick_400(url: str, content: bytes, message: str) -> None:
    started = time.monotonic()
    status, body = post_scan(url, content)
    assert time.monotonic() - started < QUICK_SECONDS
    assert status == 400 and message in json.loads(body)["error"]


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
        ]
    for (status, body), message in rejected:
        assert status == 400 and message in body, body


def test_scan_of_zeros_gets_a_mask(url: str) -> None:
    status, body = post_scan(url, encode_volume(np.zeros_like(SMALL)))
    assert status == 200 and decode_volume(body).voxels.shape == SMALL.shape


def test_predict_saves_the_mask(url: str, scan: Path, tmp_path: Path) -> None:
    run_ensemblectl("predict", url, "--data", scan, "--save", tmp_path / "mask.nii.gz")
    assert decode_volume((tmp_path / "mask.nii.gz").read_bytes()).voxels.any()


def test_long_request_reports_progress_and_ends_with_its_connection(url: str) -> None:
    def read_progress() -> float | None:
        try:
            with urllib.request.urlopen(f"{url}/v2/ensemble/progress/long") as response:
                return json.load(response)["progress"]
        except urllib.error.HTTPError as error:
            error.close()
            return None

    large = encode_volume(draw_scan((160, 160, 160), 8, seed=0))  # 274,000 predictions
    with closing(http.client.HTTPConnection(url.removeprefix("http://"))) as connection:
        connection.request("POST", f"/v2/models/{NAME}/infer?id=long", large)
        wait_for(lambda: 0 < (read_progress() or 0) < 1, "progress")
    wait_for(lambda: read_progress() is None, "the cancellation", 30)
    assert post_scan(url, encode_volume(SMALL))[0] == 200
