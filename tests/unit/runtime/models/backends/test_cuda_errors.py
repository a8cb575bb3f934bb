"""Classification of the CUDA error messages that libraries raise."""

from __future__ import annotations

import pytest

from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.backends.checks import classify_error
from ensemble_runtime.models.devices.cuda import find_cuda_error

ADVICE = (
    "\nCUDA kernel errors might be asynchronously reported at some other API call.\nCompile with `TORCH_USE_CUDA_DSA`."
)


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("CUDA error: CUDA-capable device(s) is/are busy or unavailable" + ADVICE, DeviceUnavailableError),
        ("CUDA error: all CUDA-capable devices are busy or unavailable", DeviceUnavailableError),
        (
            "CUDA failure 46: all CUDA-capable devices are busy or unavailable ; GPU=0 ; hostname=a",
            DeviceUnavailableError,
        ),
        ("CUDA error: no kernel image is available for execution on the device", DeviceUnavailableError),
        ("CUDA error: invalid device ordinal", DeviceUnavailableError),
        ("cuCtxSetCurrent: CUDA_ERROR_ECC_UNCORRECTABLE", DeviceUnavailableError),
        ("CUDA error: device-side assert triggered" + ADVICE, ModelInvalidError),
        ("CUDA error: an illegal memory access was encountered", ModelInvalidError),
        ("cuDNN error: CUDNN_STATUS_NOT_SUPPORTED", ModelInvalidError),
        ("CUDA out of memory. Tried to allocate 20.00 GiB.", OutOfMemoryError),
        ("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`", OutOfMemoryError),
        ("expected 3 channels, got 4", ModelInvalidError),
        ("custom error of a model", ModelInvalidError),
    ],
)
def test_unavailable_gpu_is_not_invalid_model(text: str, kind: type[Exception]) -> None:
    assert type(classify_error(RuntimeError(text), "m")) is kind


def test_cuda_error_line_is_extracted() -> None:
    text = f"The following operation failed in TorchScript.\n  x.to('cuda')\nCUDA error: out of luck{ADVICE}"
    assert find_cuda_error(RuntimeError(text)) == "CUDA error: out of luck"
    assert find_cuda_error(RuntimeError("x.to('cuda') of a model")) is None
