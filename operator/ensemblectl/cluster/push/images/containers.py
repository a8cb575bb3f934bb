"""Runs commands in an image with the restrictions of a pod, and without a network."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from typing import IO

from ensemble_operator.manifests.settings import USER
from ensemblectl.util.choices import ImageBuilder

TIMEOUT_SECONDS = 1800
TIMEOUT_EXIT_CODE = 124

_SHARED_MEMORY = "--shm-size=64g"
"""Only the pages in use take memory. The default of 64 MiB is too small for an arena."""
_WORLD_WRITABLE_FOLDERS = ("/var/tmp", "/run/lock")  # noqa: S108  # in the container
_POD_OPTIONS = (
    f"--user={USER}:{USER}",
    "--network=none",
    "--cap-drop=ALL",
    "--env=HOME=/tmp",
    "--env=USER=ensembles",
    "--env=NVIDIA_VISIBLE_DEVICES=void",
)


def run_in_image(
    builder: ImageBuilder, image: str, platform: str, command: Sequence[str], stdin: IO[bytes] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a command in a new container of a local image, and remove the container."""
    # The limit applies inside, because a container outlives a client that is killed.
    limited = ["--kill-after=10", str(TIMEOUT_SECONDS), *command]
    if builder is ImageBuilder.BUILDAH:
        return _run_with_buildah(image, ["timeout", *limited], stdin)

    options = ["--rm", "--interactive", "--read-only", "--security-opt=no-new-privileges", f"--platform={platform}"]
    options += ["--tmpfs=/tmp:rw,exec,mode=1777", _SHARED_MEMORY]
    if builder is ImageBuilder.PODMAN:  # it would mount a writable one; --read-only-tmpfs=false also affects /dev/shm
        options.append("--tmpfs=/var/tmp:ro")
    return _run([builder, "run", *_POD_OPTIONS, *options, "--entrypoint=timeout", image, *limited], stdin)


def _run_with_buildah(image: str, command: Sequence[str], stdin: IO[bytes] | None) -> subprocess.CompletedProcess[str]:
    created = _run(["buildah", "from", "--quiet", "--pull-never", _SHARED_MEMORY, image])
    if created.returncode != 0:
        return created
    container = created.stdout.strip()
    mounts = ["--mount=type=tmpfs,destination=/tmp,tmpfs-mode=1777"]
    # Buildah has no read-only root. These are the only other folders of Debian to which the pod's user could write.
    mounts += [f"--mount=type=tmpfs,destination={folder},ro" for folder in _WORLD_WRITABLE_FOLDERS]
    try:
        return _run(["buildah", "run", *_POD_OPTIONS, *mounts, container, "--", *command], stdin)
    finally:
        _run(["buildah", "rm", container])


def _run(command: Sequence[str], stdin: IO[bytes] | None = None) -> subprocess.CompletedProcess[str]:
    environment = dict(os.environ)
    environment.pop("BUILDAH_ISOLATION", None)  # a chroot suffices for a build, but shares the host's network
    return subprocess.run(
        command, env=environment, stdin=stdin or subprocess.DEVNULL, capture_output=True, text=True, errors="replace"
    )
