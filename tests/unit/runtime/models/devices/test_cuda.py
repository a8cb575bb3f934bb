"""The CUDA binding without a driver. The partition tests exercise it against a stub driver."""

from __future__ import annotations

import pytest

from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.models.devices import cuda


def test_missing_driver_error_suggests_installation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cuda, "LIBRARY", "libcuda-that-is-not-there.so.1")
    with pytest.raises(DeviceUnavailableError, match=r"libcuda-that-is-not-there.*install NVIDIA's driver"):
        cuda.CudaContext()


def test_library_without_cuda_symbols_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cuda, "LIBRARY", "libc.so.6")
    with pytest.raises(DeviceUnavailableError, match=r"CUDA failed to initialize: .*undefined symbol: cuInit"):
        cuda.CudaContext()
