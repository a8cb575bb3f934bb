"""Enumerates NVIDIA GPUs and MIG instances through NVML, honoring ``CUDA_VISIBLE_DEVICES``."""

from __future__ import annotations

import logging
import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pynvml

from ensemble_runtime.config.base import device_type
from ensemble_runtime.config.capacity.gpu_support import GpuPlatform
from ensemble_runtime.errors import DeviceUnavailableError, OutOfMemoryError
from ensemble_runtime.models.devices import resources

VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"
_UUID_PREFIXES = ("GPU-", "MIG-")
_INDEX = re.compile(r"\+?\d+")
_ALLOCATION_BYTES = 2 * 2**20
"""The driver rounds allocations up to a multiple of this."""


def parse_visible_devices(wanted: str, gpus: Sequence[Sequence[str]]) -> list[str]:
    """Return the UUIDs that a ``CUDA_VISIBLE_DEVICES`` value selects, in its order.

    As in CUDA, the list ends at the first invalid entry, so an empty value, ``-1`` or ``NoDevFiles`` selects nothing.
    So does a duplicate entry. Indices are those of nvidia-smi.

    Args:
        wanted: The variable's value.
        gpus: For each GPU index, its UUID followed by those of its MIG instances; empty if the GPU is unusable.
    """
    found: list[str] = []
    entries = [entry.strip() for entry in wanted.split(",")]
    for entry in entries:
        named = _resolve_entry(entry, gpus)
        if not named or _entry_kind(entry) != _entry_kind(entries[0]):
            break
        if set(named) & set(found):
            return []
        found += named
    return found


def _entry_kind(entry: str) -> str:
    """Classify an entry. Indices, GPU UUIDs and MIG UUIDs cannot be mixed."""
    return entry[:4] if entry.startswith(_UUID_PREFIXES) else ""


def _resolve_entry(entry: str, gpus: Sequence[Sequence[str]]) -> list[str]:
    """Return the UUIDs that an entry selects. A GPU in MIG mode resolves to its instances."""
    if number := _INDEX.match(entry):  # CUDA also accepts trailing characters
        index = int(number[0])
        return _usable_uuids(gpus[index]) if index < len(gpus) else []
    if not entry.startswith(_UUID_PREFIXES):
        return []
    # A unique prefix of a UUID is sufficient.
    matching = [(gpu, uuid) for gpu in gpus for uuid in gpu if uuid.startswith(entry)]
    if len(matching) != 1:
        return []
    (gpu, uuid) = matching[0]
    return _usable_uuids(gpu) if uuid == gpu[0] else [uuid]


def _usable_uuids(gpu: Sequence[str]) -> list[str]:
    return list(gpu[1:] or gpu)


logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Gpu:
    """A whole GPU, or one MIG instance of one."""

    uuid: str
    """GPU-... or MIG-..., as used in CUDA_VISIBLE_DEVICES."""
    product: str
    """The product name, normalized by `device_type`, e.g. NVIDIA-A100-SXM4-40GB."""
    pci_bus_id: str
    """Bus ID of the physical GPU, e.g. 00000000:65:00.0."""
    free_bytes: int
    integrated: bool = False
    """Whether the GPU shares the host's memory."""
    exclusive: bool = False
    """Whether the compute mode allows only one process."""
    taken: bool = False
    """Whether the GPU is exclusive and already has a process."""
    driver: str = ""
    """The driver's version, e.g. 580.82.07, if NVML reports it."""
    capability: str = ""
    """The compute capability, e.g. 8.6, if NVML reports it."""

    @property
    def platform(self) -> GpuPlatform:
        """The properties that decide which CUDA build runs on it."""
        return GpuPlatform.parse(self.driver, self.capability)


def gpus() -> tuple[Gpu, ...]:
    """Return the visible devices by PCI bus ID, listing a GPU in MIG mode as its instances.

    GPUs that do not respond are logged and skipped. The result is empty if NVML is not installed.

    Raises:
        DeviceUnavailableError: NVML is installed but fails. A broken driver must not pass for a machine without GPUs.
    """
    with _nvml() as present:
        if not present:
            return ()
        cards = [_query_gpu(index) for index in range(pynvml.nvmlDeviceGetCount())]
    # GPU indices follow this order, and an unresponsive GPU keeps its index.
    known = iter(sorted((card for card in cards if card), key=lambda card: card.pci_bus_id))
    ordered = [next(known) if card else None for card in cards]
    found = [gpu for card in ordered if card for gpu in card.parts]
    if (wanted := os.environ.get(VISIBLE_DEVICES)) is None:
        return tuple(found)
    left = set(parse_visible_devices(wanted, [card.uuids if card else () for card in ordered]))
    return tuple(gpu for gpu in found if gpu.uuid in left)


def available_gpus() -> tuple[Gpu, ...]:
    """Return the visible devices that accept another process, and log the others.

    Raises:
        DeviceUnavailableError: See `gpus`.
    """
    found = gpus()
    for gpu in found:
        if gpu.taken:
            logger.warning("skipping %s: its compute mode is Exclusive_Process, and it is in use", gpu.uuid)
    return tuple(gpu for gpu in found if not gpu.taken)


def find_gpu(uuid: str) -> Gpu:
    """Return the visible device with this UUID.

    Raises:
        DeviceUnavailableError: There is no such device; the message lists the visible ones.
    """
    found = gpus()
    for gpu in found:
        if gpu.uuid == uuid:
            return gpu
    raise DeviceUnavailableError(
        f"GPU {uuid} is not on this machine; found {format_gpus(found)}; plan again, or give the container this GPU"
    )


def read_process_bytes(uuid: str) -> dict[int, int]:
    """Return the memory that each process uses on a device, by NVML's process ID, if NVML reports it."""
    used_bytes = Counter[int]()
    with _nvml(), suppress(pynvml.NVMLError):
        for process in pynvml.nvmlDeviceGetComputeRunningProcesses(pynvml.nvmlDeviceGetHandleByUUID(uuid)):
            used_bytes[process.pid] += process.usedGpuMemory or 0
    return dict(used_bytes)


def find_own_pid(uuid: str) -> int | None:
    """Create this process's CUDA context, and return the ID under which NVML reports its memory, if it does.

    In a container, NVML may use the host's IDs. The process is therefore recognized by a buffer that it frees.
    """
    from ensemble_runtime.models.devices.cuda import CudaContext, DeviceBuffer  # lazy: needs the CUDA driver

    cuda = CudaContext()
    size = _ALLOCATION_BYTES * (4 + os.getpid() % 16)  # differs between processes that start together
    try:
        buffer = DeviceBuffer(cuda, size)
    except OutOfMemoryError:
        return None
    before = read_process_bytes(uuid)
    del buffer
    after = read_process_bytes(uuid)
    pids = [pid for pid, used_bytes in before.items() if used_bytes - after.get(pid, 0) == size]
    return pids[0] if len(pids) == 1 else None


def format_gpus(found: Sequence[Gpu]) -> str:
    """Format GPUs for an error message. If there are none, include the likely cause."""
    if found:
        return ", ".join(f"{gpu.uuid} ({gpu.product})" for gpu in found)
    try:
        pynvml.nvmlInit()
        pynvml.nvmlShutdown()
    except pynvml.NVMLError_LibraryNotFound:
        path = os.environ.get("LD_LIBRARY_PATH", "")
        return f"no GPU (the NVIDIA driver's libnvidia-ml.so.1 was not found; LD_LIBRARY_PATH is '{path}')"
    except pynvml.NVMLError as error:
        return f"no GPU (NVML: {error})"
    wanted = os.environ.get(VISIBLE_DEVICES)
    return "no GPU" if wanted is None else f"no GPU ({VISIBLE_DEVICES} is '{wanted}')"


@contextmanager
def _nvml() -> Iterator[bool]:
    """Initialize NVML for the block. Yield False if its library or driver is not installed."""
    try:
        pynvml.nvmlInit()
    except (pynvml.NVMLError_LibraryNotFound, pynvml.NVMLError_DriverNotLoaded):
        yield False
        return
    except pynvml.NVMLError as error:
        raise DeviceUnavailableError(
            f"NVML failed to initialize: {error}; check the NVIDIA driver with nvidia-smi"
        ) from error
    try:
        yield True
    except pynvml.NVMLError as error:
        raise DeviceUnavailableError(f"NVML call failed: {error}; check the NVIDIA driver with nvidia-smi") from error
    finally:
        pynvml.nvmlShutdown()


@dataclass(frozen=True, slots=True)
class _PhysicalGpu:
    """A physical GPU."""

    pci_bus_id: str
    uuids: tuple[str, ...]
    """The GPU's UUID, followed by those of its MIG instances."""
    parts: tuple[Gpu, ...]


def _query_gpu(index: int) -> _PhysicalGpu | None:
    """Query a GPU by NVML index. Return None if it does not respond or its compute mode is Prohibited."""
    try:
        handle = pynvml.nvmlDeviceGetHandleByIndex(index)
        mode = _compute_mode(handle)
        if mode == pynvml.NVML_COMPUTEMODE_PROHIBITED:
            logger.warning("skipping GPU %d: its compute mode is Prohibited", index)
            return None
        bus, instances = pynvml.nvmlDeviceGetPciInfo(handle).busId.upper(), _mig_instances(handle)
        parts = [handle] if instances is None else instances
        uuids = [pynvml.nvmlDeviceGetUUID(part) for part in (handle, *(instances or ()))]
        exclusive = mode in _EXCLUSIVE_MODES and not _MPS_CONTROL.exists()
        devices = (_with_versions(_query_device(part, bus, exclusive=exclusive), handle) for part in parts)
        return _PhysicalGpu(bus, tuple(uuids), tuple(devices))
    except _DRIVER_ERRORS:
        raise
    except pynvml.NVMLError as error:  # a GPU that fell off the bus must not hide the others
        logger.warning("skipping GPU %d: %s", index, error)
        return None


_DRIVER_ERRORS = (
    pynvml.NVMLError_Uninitialized,
    pynvml.NVMLError_DriverNotLoaded,
    pynvml.NVMLError_LibRmVersionMismatch,
)
"""Errors that affect all GPUs."""


_EXCLUSIVE_MODES = (pynvml.NVML_COMPUTEMODE_EXCLUSIVE_PROCESS, pynvml.NVML_COMPUTEMODE_EXCLUSIVE_THREAD)
_MPS_CONTROL = Path(os.environ.get("CUDA_MPS_PIPE_DIRECTORY", "/tmp/nvidia-mps")) / "control"  # noqa: S108  # where MPS has it
"""Exists while MPS runs. Its server is then the exclusive process, and serves all others."""


def _compute_mode(handle: Any) -> int:
    try:
        return int(pynvml.nvmlDeviceGetComputeMode(handle))
    except pynvml.NVMLError_NotSupported:
        return int(pynvml.NVML_COMPUTEMODE_DEFAULT)


def _mig_instances(handle: Any) -> list[Any] | None:
    """Return a GPU's MIG instances, or None if it is not in MIG mode."""
    try:
        current, _pending = pynvml.nvmlDeviceGetMigMode(handle)
    except pynvml.NVMLError_NotSupported:
        return None
    if current != pynvml.NVML_DEVICE_MIG_ENABLE:
        return None
    instances = []
    for index in range(pynvml.nvmlDeviceGetMaxMigDeviceCount(handle)):
        with suppress(pynvml.NVMLError_NotFound):  # instance numbers have gaps
            instances.append(pynvml.nvmlDeviceGetMigDeviceHandleByIndex(handle, index))
    return instances


def _query_device(part: Any, bus: str, *, exclusive: bool) -> Gpu:
    free = _free_bytes(part)
    return Gpu(
        uuid=pynvml.nvmlDeviceGetUUID(part),
        product=device_type(pynvml.nvmlDeviceGetName(part)),
        pci_bus_id=bus,
        free_bytes=resources.available_memory() if free is None else free,
        integrated=free is None,
        exclusive=exclusive,
        taken=exclusive and bool(pynvml.nvmlDeviceGetComputeRunningProcesses(part)),
    )


def _with_versions(gpu: Gpu, handle: Any) -> Gpu:
    with suppress(pynvml.NVMLError):  # they serve only diagnostics
        gpu = replace(gpu, driver=pynvml.nvmlSystemGetDriverVersion())
        gpu = replace(gpu, capability="{}.{}".format(*pynvml.nvmlDeviceGetCudaComputeCapability(handle)))
    return gpu


def _free_bytes(part: Any) -> int | None:
    """Return the free memory, or None for an integrated GPU such as the GB10."""
    try:
        return int(pynvml.nvmlDeviceGetMemoryInfo(part).free)
    except pynvml.NVMLError_NotSupported:
        return None
