"""Programs that conda-forge has built, unpacked by micromamba: seconds where a build takes minutes."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
from pathlib import Path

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


def package(name: str) -> str | None:
    """The package with a program; None where it is to be built, as everything is where `ENSEMBLES_BUILD_ALL` is set."""
    wanted = os.environ.get("ENSEMBLES_BUILD_ALL", "") == "" and platform.machine() == "x86_64"
    return PACKAGES.get(name) if wanted and shutil.which("micromamba") else None


def unpack(name: str, target: Path) -> bool:
    """Put a program there; False where its package cannot be had."""
    prefix = target.parent / "package"
    command = ["micromamba", "create", "--yes", "--quiet", "--no-deps", "--prefix", str(prefix)]
    command += ["--override-channels", "--channel", "conda-forge", PACKAGES[name]]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode == 0:
        shutil.copy2(prefix / "bin" / name, target)
    shutil.rmtree(prefix, ignore_errors=True)
    return done.returncode == 0
