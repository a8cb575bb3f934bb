"""cgroup v1 and v2 limits, read from synthetic /proc and /sys trees."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from ensemble_runtime.models.devices.resources import available_memory, core_quota

GIB = 2**30
UNLIMITED_V1 = 9223372036854771712


@pytest.fixture
def tree(tmp_path):
    """A function that writes files under a root with 64 GiB of available memory."""

    def write(**files: object) -> Path:
        for name, text in {"proc/meminfo": f"MemTotal: 1 kB\nMemAvailable: {64 * GIB // 1024} kB\n", **files}.items():
            file = tmp_path / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{text}\n")
        return tmp_path

    return write


def v2(path: str, **files: object) -> dict[str, object]:
    return {f"sys/fs/cgroup{path}/{name.replace('__', '.')}": text for name, text in files.items()}


def test_host_limits_apply_without_cgroups(tree):
    root = tree()
    assert available_memory(root) == 64 * GIB
    assert core_quota(root) == math.inf


def test_v2_limits_inside_container(tree):
    limits = v2("", memory__max=4 * GIB, memory__current=GIB, cpu__max="150000 100000")
    root = tree(**{"proc/self/cgroup": "0::/"}, **limits)
    assert available_memory(root) == 3 * GIB
    assert core_quota(root) == 1.5


def test_v2_tightest_ancestor_limit_applies(tree):
    root = tree(
        **{"proc/self/cgroup": "0::/a/b"},
        **v2("/a", memory__max=2 * GIB, memory__current=GIB, cpu__max="100000 100000"),
        **v2("/a/b", memory__max="max", memory__current=GIB, cpu__max="max 100000"),
    )
    assert available_memory(root) == GIB
    assert core_quota(root) == 1.0


def test_inactive_file_pages_count_as_available(tree):
    usage = {"memory__max": 4 * GIB, "memory__current": 4 * GIB, "memory__stat": f"anon 5\ninactive_file {GIB}"}
    root = tree(**{"proc/self/cgroup": "0::/"}, **v2("", **usage))
    assert available_memory(root) == GIB


def test_memory_high_is_a_limit(tree):
    limits = v2("", memory__max=4 * GIB, memory__high=2 * GIB, memory__current=GIB)
    assert available_memory(tree(**{"proc/self/cgroup": "0::/"}, **limits)) == GIB


def test_usage_above_limit_leaves_zero(tree):
    root = tree(**{"proc/self/cgroup": "0::/"}, **v2("", memory__max=GIB, memory__current=2 * GIB))
    assert available_memory(root) == 0


def test_v1_limits(tree):
    root = tree(
        **{
            "proc/self/cgroup": "4:memory:/pod\n1:cpu,cpuacct:/pod\n0::/",
            "sys/fs/cgroup/memory/memory.limit_in_bytes": UNLIMITED_V1,
            "sys/fs/cgroup/memory/memory.usage_in_bytes": GIB,
            "sys/fs/cgroup/memory/pod/memory.limit_in_bytes": 8 * GIB,
            "sys/fs/cgroup/memory/pod/memory.usage_in_bytes": 3 * GIB,
            "sys/fs/cgroup/memory/pod/memory.stat": f"total_inactive_file {GIB}",
            "sys/fs/cgroup/cpu/pod/cpu.cfs_quota_us": 250000,
            "sys/fs/cgroup/cpu/pod/cpu.cfs_period_us": 100000,
            "sys/fs/cgroup/cpu/cpu.cfs_quota_us": -1,
            "sys/fs/cgroup/cpu/cpu.cfs_period_us": 100000,
        }
    )
    assert available_memory(root) == 6 * GIB
    assert core_quota(root) == 2.5


def test_invisible_host_path_falls_back_to_mount_root(tree):
    root = tree(
        **{
            "proc/self/cgroup": "4:memory:/kubepods/burstable/pod1",
            "sys/fs/cgroup/memory/memory.limit_in_bytes": 2 * GIB,
            "sys/fs/cgroup/memory/memory.usage_in_bytes": GIB,
        }
    )
    assert available_memory(root) == GIB
