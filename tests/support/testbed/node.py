"""One real node: a kubelet with a containerd of its own, in a mount namespace of its own."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import signal
import subprocess
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from support.testbed.client import ApiError
from support.testbed.controlplane import ControlPlane
from support.testbed.images import PAUSE
from support.testbed.packages import IS_DEMO
from support.testbed.processes import Program, StartError, wait_for
from support.testbed.silence import fall_silent, speak_again

CGROUPS = Path("/sys/fs/cgroup")
# Paths that kubelet, CNI and containerd use regardless of their flags, and hostPath volumes. Each node has its own.
PRIVATE = ("/var/lib/kubelet", "/var/log", "/var/lib/cni", "/run/netns", "/run/containerd", "/var/lib/ensembles")


@dataclass(frozen=True)
class Place:
    """Where a node stands.

    Attributes:
        name: Its name in the cluster.
        address: Its address, on `lo`.
        pods: The range of its pods' addresses.
        dns: The address of the cluster's DNS.
        labels: Its labels.
        gpus: UUIDs of its GPUs.
        claims: Whether they are published in ResourceSlices, by a DRA driver, instead of offered by a device plugin.
        nvml: The folder with the stub of NVML that containers with a GPU get.
    """

    name: str
    address: str
    pods: str
    dns: str
    labels: Mapping[str, str]
    gpus: tuple[str, ...]
    claims: bool
    nvml: Path


class Node:
    """One node; `start`, `kill` (as if its power were cut), and `start` again."""

    def __init__(self, place: Place, plane: ControlPlane, binaries: Mapping[str, Path]) -> None:
        self.name = place.name
        self.place = place
        self.plane = plane
        self.folder = plane.folder / place.name
        self.socket = self.folder / "containerd.sock"
        # Not by pid: every enclosure counts its processes from 1, and they share the machine's cgroups.
        self._cgroup = f"ensembles-{secrets.token_hex(4)}-{place.name}"
        self.folder.mkdir(parents=True)
        self._client = binaries["ctr"]
        self._write_configuration(binaries["containerd-shim-runc-v2"])
        self._holder = Program("namespace", [*self._unshare()], self.folder / "namespace.log")
        configuration = self.folder / "containerd.toml"
        # containerd 1.6 ignores `runtime_path` for a pod's sandbox, and searches for the shim.
        search_path = f"PATH={binaries['containerd-shim-runc-v2'].parent}:{os.environ['PATH']}"
        command = ["env", search_path, binaries["containerd"], "--config", configuration]
        self.containerd = self._program("containerd", command)
        self.kubelet = self._program("kubelet", [binaries["kubelet"], *self._kubelet_flags()])
        if place.gpus:
            driver, flags = self._gpu_driver()
            self.gpus = self._program(driver, [binaries[driver], *flags])

    def install_images(self, archives: Iterable[Path], store: Path) -> None:
        """Give a new node these images. Only the first node imports them; the others link to its files in `store`."""
        root = self.folder / "containerd" / "root"
        if store.exists():
            _link_tree(store, root)
            return
        self._start_containerd()
        for archive in archives:
            self.load(archive)
        self.containerd.kill(signal.SIGTERM)
        self._end()
        _link_tree(root, store)

    def start(self) -> None:
        """Start the node, and wait until it is ready."""
        speak_again(self.place.pods)
        for group in self._cgroups():
            _make_cgroup(group)
        self._start_containerd()
        self._start_kubelet()
        if self.place.gpus:
            self._offer_gpus()

    def _start_containerd(self) -> None:
        self._holder.start()
        wait_for(lambda: (self.folder / "mounted").exists(), f"the mounts of {self.name}")
        self.containerd.start()
        self.containerd.wait_until(self._containerd_ready, "answers")

    def _offer_gpus(self) -> None:
        self.gpus.start()
        self.gpus.wait_until(lambda: self._offered() == len(self.place.gpus), "GPUs offered")

    def load(self, archive: Path) -> None:
        """An image becomes known to the node."""
        self._ctr("images", "import", str(archive))

    def allow_plain_http(self, registry: str) -> None:
        """Pull from a registry, given as HOST:PORT, without TLS."""
        folder = self.folder / "registries" / registry
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "hosts.toml").write_text(f'server = "http://{registry}"\n')

    def tag(self, image: str, also: str) -> None:
        """An image that the node has is there under another name, too."""
        self._ctr("images", "tag", "--force", image, also)

    def forget(self, image: str) -> None:
        """An image is not there any more; what runs of it goes on."""
        self._ctr("images", "rm", "--sync", image)

    def processes(self, pod: Mapping[str, Any], container: str = "runtime") -> dict[int, int]:
        """Map the PIDs inside a pod's container to those of the host."""
        (status,) = (s for s in pod["status"]["containerStatuses"] if s["name"] == container)
        listed = subprocess.run(
            self._ctr_command("tasks", "ps", status["containerID"].removeprefix("containerd://")),
            capture_output=True,
            text=True,
            check=True,
        )
        pids = [int(line.split()[0]) for line in listed.stdout.splitlines()[1:]]
        processes = {}
        for pid in pids:
            with suppress(FileNotFoundError, ProcessLookupError):  # it has exited since the listing
                processes[_innermost(pid)] = pid
        return processes

    def kill(self) -> None:
        """Kill the kubelet, containerd and all containers at once, as in a power failure."""
        fall_silent(self.place.pods)
        self._end()

    @contextmanager
    def off(self) -> Iterator[None]:
        """Keep the node down for the duration, and wait until it is ready again."""
        self.kill()
        try:
            yield
        finally:
            self.start()

    def _end(self) -> None:
        if self.place.gpus:
            self.gpus.kill()
        self.kubelet.kill()
        self.containerd.kill()
        self._kill_containers()
        self._holder.kill()
        (self.folder / "mounted").unlink(missing_ok=True)

    def stop(self) -> None:
        """End everything, and leave no cgroup behind."""
        self._end()
        for group in self._cgroups():
            for folder, _, _ in os.walk(group, topdown=False):
                try:
                    Path(folder).rmdir()
                except OSError:
                    continue  # a process that dies just now; the kernel removes nothing that is in use
        shutil.rmtree(self.folder / "containerd", ignore_errors=True)

    def ready(self) -> bool:
        """Return whether the API server reports the node as ready."""
        try:
            conditions = self.plane.admin.get(f"/api/v1/nodes/{self.name}")["status"].get("conditions", [])
        except (ApiError, OSError):
            return False
        return any(c["type"] == "Ready" and c["status"] == "True" for c in conditions)

    def allocatable(self, resource: str) -> int:
        """How much of a resource the kubelet offers to pods; memory in KiB."""
        offered = self.plane.admin.get(f"/api/v1/nodes/{self.name}")["status"]["allocatable"]
        return int(str(offered.get(resource, 0)).removesuffix("Ki"))

    def prepared(self) -> list[Path]:
        """The CDI specifications that the DRA driver has written, one for each claim of a pod here."""
        return list((self.folder / "cdi").glob("claim-*.json"))

    def break_gpus(self, *uuids: str) -> None:
        """The device plugin reports these GPUs as unhealthy from now on, and all others as healthy."""
        self._broken.write_text("\n".join(uuids))

    @contextmanager
    def without_gpu_driver(self) -> Iterator[None]:
        """Stop the device plugin or DRA driver for the duration, as in an upgrade. Pods keep running."""
        self.gpus.kill()
        try:
            yield
        finally:
            self._offer_gpus()

    def restart_kubelet(self) -> None:
        """Restart the kubelet and then the GPU driver, as in an upgrade. Pods keep running."""
        with self.without_gpu_driver():
            self.kubelet.kill()
            self._start_kubelet()

    def private(self, path: Path) -> Path:
        """Return the host path of one of the node's `PRIVATE` paths."""
        (target,) = (target for target in PRIVATE if path.is_relative_to(target))
        return self._own(target) / path.relative_to(target)

    def within(self, *command: str | Path) -> list[str]:
        """A command line that runs in the node's mount namespace."""
        return ["nsenter", f"--mount=/proc/{self._holder.pid}/ns/mnt", "--", *map(str, command)]

    def _start_kubelet(self) -> None:
        self.kubelet.start()
        try:
            self.kubelet.wait_until(self.ready, "the node is ready")
        except StartError:
            # containerd responds before its CRI does. systemd would also restart the kubelet.
            if "server is not initialized yet" not in self.kubelet.tail():
                raise
            self.kubelet.kill()
            self._start_kubelet()

    def _program(self, name: str, command: list[str | Path]) -> Program:
        # The holder's pid is known only when the node starts.
        script = 'exec nsenter --mount="/proc/$(cat "$0")/ns/mnt" -- "$@"'
        pid = self.folder / "mounted"
        return Program(f"{name} of {self.name}", ["sh", "-c", script, pid, *command], self.folder / f"{name}.log")

    @property
    def _broken(self) -> Path:
        return self.folder / "broken-gpus"

    def _gpu_driver(self) -> tuple[str, list[str | Path]]:
        place = self.place
        flags: list[str | Path] = [f"-uuids={','.join(place.gpus)}", f"-library={place.nvml}"]
        if not place.claims:
            return "gpu-device-plugin", [*flags, f"-unhealthy={self._broken}"]
        user = self.plane.kubeconfig(self.plane.token(f"system:node:{self.name}"))
        return "gpu-dra-driver", [*flags, f"-node={self.name}", f"-cdi={self.folder / 'cdi'}", f"-kubeconfig={user}"]

    def _offered(self) -> int:
        if not self.place.claims:
            return self.allocatable("nvidia.com/gpu")
        slices = self.plane.admin.items("/apis/resource.k8s.io/v1/resourceslices")
        return sum(len(one["spec"]["devices"]) for one in slices if one["spec"].get("nodeName") == self.name)

    def _unshare(self) -> list[str | Path]:
        lines = ["set -e"]
        for target in PRIVATE:
            own = self._own(target)
            lines.append(f"mkdir -p {target} {own}; mount --bind {own} {target}")
        lines.append(f"echo $$ > {self.folder}/mounted.new; mv {self.folder}/mounted.new {self.folder}/mounted")
        return ["unshare", "--mount", "sh", "-c", "; ".join(lines) + "; exec sleep infinity"]

    def _own(self, target: str) -> Path:
        return self.folder / "mounts" / target.strip("/").replace("/", "-")

    def _containerd_ready(self) -> bool:
        return (
            self.socket.exists() and subprocess.run(self._ctr_command("version"), capture_output=True).returncode == 0
        )

    def _ctr_command(self, *arguments: str) -> list[str]:
        return self.within(self._client, "--address", self.socket, "--namespace", "k8s.io", *arguments)

    def _ctr(self, *arguments: str) -> None:
        subprocess.run(self._ctr_command(*arguments), capture_output=True, check=True)

    def _cgroups(self) -> list[Path]:
        if (CGROUPS / "cgroup.controllers").exists():
            return [CGROUPS / self._cgroup]
        return [folder / self._cgroup for folder in CGROUPS.iterdir() if folder.is_dir() and not folder.is_symlink()]

    def _kill_containers(self) -> None:
        def pids() -> set[int]:
            files = (file for group in self._cgroups() for file in group.rglob("cgroup.procs"))
            return {int(pid) for file in files for pid in file.read_text().split()} - {0}

        def gone() -> bool:
            left = pids()
            for pid in left:
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    continue
            return not left

        wait_for(gone, f"the end of all containers of {self.name}")

    def _write_configuration(self, shim: Path) -> None:
        template = _DEBIAN_CONTAINERD if IS_DEMO else _CONTAINERD
        (self.folder / "containerd.toml").write_text(template.format(folder=self.folder, pause=PAUSE, shim=shim))
        network = self.folder / "cni"
        network.mkdir()
        ipam = {
            "type": "host-local",
            "subnet": self.place.pods,
            "routes": [{"dst": "0.0.0.0/0"}],
            "dataDir": str(self.folder / "addresses"),
        }
        plugins = [{"type": "ptp", "ipam": ipam}, {"type": "portmap", "capabilities": {"portMappings": True}}]
        configuration = {"cniVersion": "1.0.0", "name": "bed", "plugins": plugins}
        (network / "10-bed.conflist").write_text(json.dumps(configuration))
        (self.folder / "kubelet.json").write_text(json.dumps(self._kubelet_configuration()))

    def _kubelet_configuration(self) -> dict[str, Any]:
        machine_kib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 1024
        return {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "address": self.place.address,
            "containerRuntimeEndpoint": f"unix://{self.socket}",
            "cgroupDriver": "cgroupfs",
            "featureGates": {"ResourceHealthStatus": True},
            "cgroupRoot": f"/{self._cgroup}",
            "failCgroupV1": False,
            "enforceNodeAllocatable": [],
            # Other tests run on the same machine, and the runtime checks that its planned memory is really free.
            "systemReserved": {"memory": f"{machine_kib // 2}Ki"},
            "failSwapOn": False,
            "evictionHard": {},
            "imageGCHighThresholdPercent": 100,
            "localStorageCapacityIsolation": False,
            "healthzPort": 0,
            "clusterDNS": [self.place.dns],
            "clusterDomain": "cluster.local",
            "resolvConf": "",
            # Only the bed is in its network.
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "shutdownGracePeriod": "0s",
            "syncFrequency": "10s",
            "nodeStatusUpdateFrequency": "2s",
        }

    def _kubelet_flags(self) -> list[str | Path]:
        token = self.plane.token(f"system:node:{self.name}")
        return [
            f"--config={self.folder / 'kubelet.json'}",
            f"--kubeconfig={self.plane.kubeconfig(token)}",
            f"--cert-dir={self.folder / 'certificates'}",
            f"--hostname-override={self.name}",
            f"--node-ip={self.place.address}",
            f"--node-labels={','.join(f'{key}={value}' for key, value in self.place.labels.items())}",
        ]


def _link_tree(source: Path, target: Path) -> None:
    """Copy containerd's root. Layers never change and become hard links, but each node writes its own databases."""
    target.parent.mkdir(exist_ok=True)
    subprocess.run(["cp", "--archive", "--link", source, target], check=True)
    for database in source.glob("*/*.db"):
        (copy := target / database.relative_to(source)).unlink()
        shutil.copy(database, copy)


def _innermost(pid: int) -> int:
    """A process's number in its own container."""
    (line,) = (line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("NSpid:"))
    return int(line.split()[-1])


def _make_cgroup(group: Path) -> None:
    group.mkdir(exist_ok=True)
    # A cgroup v1 cpuset starts empty, and runs nothing until its CPUs are set.
    for name in ("cpuset.cpus", "cpuset.mems"):
        if (file := group / name).exists() and not file.read_text().strip():
            file.write_text((group.parent / name).read_text())


_CONTAINERD = """
version = 3
root = "{folder}/containerd/root"
state = "{folder}/containerd/state"

[grpc]
address = "{folder}/containerd.sock"

[plugins."io.containerd.internal.v1.opt"]
path = "{folder}/containerd/opt"

[plugins."io.containerd.nri.v1.nri"]
disable = true

[plugins."io.containerd.grpc.v1.cri"]
stream_server_address = "127.0.0.1"
stream_server_port = "0"

[plugins."io.containerd.cri.v1.images"]
snapshotter = "overlayfs"
use_local_image_pull = true

[plugins."io.containerd.cri.v1.images".registry]
config_path = "{folder}/registries"

[plugins."io.containerd.cri.v1.images".pinned_images]
sandbox = "{pause}"

[plugins."io.containerd.cri.v1.runtime"]
restrict_oom_score_adj = true
cdi_spec_dirs = ["{folder}/cdi"]

[plugins."io.containerd.cri.v1.runtime".containerd]
default_runtime_name = "runc"

[plugins."io.containerd.cri.v1.runtime".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
runtime_path = "{shim}"

[plugins."io.containerd.cri.v1.runtime".cni]
bin_dirs = ["/usr/lib/cni"]
conf_dir = "{folder}/cni"
"""

# containerd 1 needs this format, and containerd 2 still reads it.
_DEBIAN_CONTAINERD = """
version = 2
root = "{folder}/containerd/root"
state = "{folder}/containerd/state"
grpc.address = "{folder}/containerd.sock"

[plugins."io.containerd.internal.v1.opt"]
path = "{folder}/containerd/opt"

[plugins."io.containerd.nri.v1.nri"]
disable = true

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true
cni.bin_dir = "/usr/lib/cni"
cni.conf_dir = "{folder}/cni"
containerd.runtimes.runc.runtime_type = "io.containerd.runc.v2"
"""
