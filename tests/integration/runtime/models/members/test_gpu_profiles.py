"""Profiles over the stub driver: they count the memory of their own process, and a quick one captures nothing."""

from __future__ import annotations

import os
import subprocess
import sys

import onnx
import pytest

from support.gpu import real_provider, stub_libraries

MEASURE = f"""
import os
from ensemble_runtime.commands.profiling.processes import GpuMemoryMeter
from ensemble_runtime.config import Device
from ensemble_runtime.models.devices.cuda import CudaContext, DeviceBuffer

os.environ["STUB_NVML_MIB"] = "1000/900"
meter = GpuMemoryMeter(Device(name="gpu0", kind="GPU", type="stub", memory_bytes=2**30, uuid="{stub_libraries.UUID}"))
meter.begin(shared_bytes=2**20)
buffer = DeviceBuffer(CudaContext(), 6 * 2**20)
os.environ["STUB_NVML_MIB"] = "1000/800"  # another program allocates 100 MiB
print(meter.peak_bytes() >> 20)
"""
NET = """<ir_version: 9, opset_import: ["" : 17]> net (float[N,1,4,4] x) => (float[N,16] y) <float[1,1,1,1] w = {2}> {
    c = Conv(x, w)  y = Flatten(c)
}"""
PROFILE = f"""
import sys
from pathlib import Path
from ensemble_runtime.commands.messages.profiling import ProfileRequest
from ensemble_runtime.commands.profiling.profiler import profile

path = Path(sys.argv[1])
request = ProfileRequest(
    members=[dict(name="m", model=dict(uri=path.as_uri(), format="ONNX"))],
    inputs=[dict(name="x", datatype="FP32", shape=(1, 4, 4))],
    outputs=[dict(name="y", datatype="FP32", shape=(16,))],
    devices=[dict(name="gpu0", kind="GPU", type="stub", memory_bytes=2**33, uuid="{stub_libraries.UUID}")],
    batch_sizes=(8, 16),
    quick=True,
)
assert any("seconds" in record for record in profile(request, path.with_name("cache")))
"""
NOT_SUPPORTED = "nvmlDeviceGetComputeRunningProcesses_v3=3"


@pytest.fixture(scope="module")
def stubs(tmp_path_factory):
    return stub_libraries.environment(tmp_path_factory.mktemp("stubs"))


@pytest.mark.parametrize(("failure", "mib"), [("", 7), (NOT_SUPPORTED, 107)], ids=["by process", "by free memory"])
def test_other_programs_count_only_if_nvml_reports_no_processes(stubs, failure, mib):
    environment = os.environ | stubs | {"STUB_NVML_FAIL": failure}
    assert int(subprocess.check_output([sys.executable, "-c", MEASURE], env=environment)) == mib


@pytest.mark.slow
def test_quick_profile_captures_no_graphs(tmp_path):
    variables = real_provider.environment(tmp_path)
    onnx.save(onnx.parser.parse_model(NET), tmp_path / "net.onnx")
    subprocess.run([sys.executable, "-c", PROFILE, tmp_path / "net.onnx"], env=os.environ | variables, check=True)
    events = real_provider.count_events(variables)
    assert events.plans > 0
    assert events.captures == 0
