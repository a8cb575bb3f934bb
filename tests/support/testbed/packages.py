"""Programs that conda-forge or Debian has built. Unpacking takes seconds, where a build takes minutes."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
from pathlib import Path

IS_DEMO = os.environ.get("ENSEMBLES_CLUSTER_DEMO") == "true"
"""Whether this is `make cluster-demo`, whose nodes have no GPUs."""
PACKAGES = {
    "kube-apiserver": "kubernetes-server=1.34.3",
    "kube-controller-manager": "kubernetes-server=1.34.3",
    "kube-scheduler": "kubernetes-server=1.34.3",
    "kubectl": "kubernetes-client=1.34.3",
    "kubelet": "kubernetes-node=1.34.3",
    "kube-proxy": "kubernetes-node=1.34.3",
    "helm": "kubernetes-helm=4.2.0",
    "coredns": "coredns=1.8.4",
    "minio": "minio-server=2025.01.20.14.49.07",
    "actionlint": "actionlint=1.7.12",
    "prometheus": "prometheus=2.34.0",
    "traefik": "traefik=3.6.12",
}
DEBIAN_PACKAGES = {
    "etcd": "etcd-server",
    "containerd": "containerd",
    "containerd-shim-runc-v2": "containerd",
    "ctr": "containerd",
}
"""These are too old for the tests, but suffice for the demo. They are not installed, which would start services."""


def package(name: str) -> str | None:
    """The package with a program; None where it is to be built, as everything is where `ENSEMBLES_BUILD_ALL` is set."""
    if os.environ.get("ENSEMBLES_BUILD_ALL"):
        return None
    if name in DEBIAN_PACKAGES:
        return DEBIAN_PACKAGES[name] if IS_DEMO and shutil.which("apt-get") else None
    return PACKAGES.get(name) if platform.machine() == "x86_64" and shutil.which("micromamba") else None


def unpack(name: str, target: Path) -> bool:
    """Put a program there; False where its package cannot be had."""
    prefix = target.parent / "package"
    extract = _extract_debian_package if name in DEBIAN_PACKAGES else _extract_conda_package
    try:
        shutil.copy2(extract(name, prefix), target)
    except subprocess.CalledProcessError as error:
        print(f"cannot unpack {name}: {error.stderr.strip()[-500:]}", flush=True)
        return False
    finally:
        shutil.rmtree(prefix, ignore_errors=True)
    return True


def _extract_debian_package(name: str, prefix: Path) -> Path:
    prefix.mkdir()
    download = ["apt-get", "download", DEBIAN_PACKAGES[name]]
    subprocess.run(download, cwd=prefix, capture_output=True, text=True, check=True)
    (archive,) = prefix.glob("*.deb")
    subprocess.run(["dpkg-deb", "--extract", archive, prefix], capture_output=True, text=True, check=True)
    return prefix / "usr" / "bin" / name


def _extract_conda_package(name: str, prefix: Path) -> Path:
    command = ["micromamba", "create", "--yes", "--quiet", "--no-deps", "--prefix", str(prefix)]
    command += ["--override-channels", "--channel", "conda-forge", PACKAGES[name]]
    subprocess.run(command, capture_output=True, text=True, check=True)
    return prefix / "bin" / name
