"""Runs an ensemble's stored check inside its own image, on CPUs.

A fault of the image would otherwise first show in a pod. So the container has the restrictions of a pod, and no
network. The files arrive on standard input: a mount would not be readable for the pod's user, nor exist for a remote
daemon.
"""

from __future__ import annotations

import copy
import io
import os
import re
import subprocess
import tarfile
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import IO

from pydantic import BaseModel, ValidationError

from ensemble_operator.api.contradiction import Path as FieldPath
from ensemble_operator.api.document import spell
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.objects import Object
from ensemble_operator.manifests.settings import USER
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import ManifestError, VerificationError
from ensemble_runtime.util.filesystems import storage_errors
from ensemblectl.cluster.push.cluster_manifest import CREDENTIAL_FILES, format_documents, get_field
from ensemblectl.cluster.push.files import Bundle, find_sources
from ensemblectl.util.choices import ImageBuilder
from ensemblectl.util.messages import format_names, note, warn

MANIFEST_FILE = "ensemble.yaml"

_COMMAND = ("python", "-P", "-m", "ensemblectl.cli.image_check")
_LOG_LINES = 30
_DIAGNOSES = {
    r"([\w.+-]+\.so[\d.]*): cannot open shared object": (
        "it lacks the system library {0}; install that in an image, and pass it as --base-image"
    ),
    r"(?:No module named|Missing optional dependency|`Import) '?(\w[\w.]*\w)": (
        "it lacks the module {0}; add its package to `trainedWith` as NAME==VERSION, or run `save` again"
    ),
    r"Read-only file system|Permission denied": "the ensemble uses a file that a pod may not; write only below /tmp",
    r"name resolution|Network is unreachable": "the ensemble needs the network; load what it downloads before `save`",
}
"""The cause and the remedy, by a pattern of the log. The first match counts."""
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


class CheckReport(BaseModel):
    """The findings of `cli.image_check`."""

    versions: dict[str, str] = {}
    outcome: str | None = None
    """The behaviour of the ensemble in the image, or None if the check has failed."""


def warn_unchecked(cause: str) -> None:
    """Report that the pods are the first to run an image."""
    warn(f"the image was not checked, nor compared with the pins, because {cause}")


@dataclass(frozen=True)
class ImageCheck:
    """The check of one ensemble."""

    document: Object
    bundles: Mapping[FieldPath, Bundle]
    versions: Mapping[str, str]
    """The pinned versions by name."""
    platform: str

    def run(self, builder: ImageBuilder, image: str) -> None:
        """Check a local image, or warn that this is not possible.

        Raises:
            VerificationError: The ensemble does not start in the image, or returns other results.
        """
        manifest = self._render_manifest()
        obstacle = _explain_uncheckable(manifest) or self._explain_unrunnable(builder, image)
        if obstacle is not None:
            warn_unchecked(obstacle)
            return

        note("checking the ensemble inside the image")
        with tempfile.TemporaryFile() as archive:
            with storage_errors(tempfile.gettempdir()):
                self._write_archive(manifest, archive)
            archive.seek(0)
            finished = run_in_image(builder, image, self.platform, _COMMAND, archive)
        for line in finished.stderr.splitlines()[-_LOG_LINES:]:
            is_json_log = line.startswith("{")  # the runtime also prints its error as text
            if not is_json_log:
                note(line)

        report = _parse_report(finished.stdout)
        for name, version in sorted(self.versions.items()):
            installed = report.versions.get(name, version)
            if installed != version:
                warn(f"the image has {name} {installed}, because {version} cannot be installed with the other packages")
        if report.outcome is None:
            raise VerificationError(f"--build-image: nothing was pushed, as the image fails: {diagnose(finished)}")
        note(f"in the image, the ensemble {report.outcome}")

    def _render_manifest(self) -> str:
        document = copy.deepcopy(self.document)
        for field, bundle in self.bundles.items():
            source = get_field(document, field)
            source["uri"] = f"file://./{bundle.sha256}/{bundle.files[0].name}"
            source.pop("secretName", None)
        spec = document["spec"]
        spec["devices"] = {"kinds": ["CPU"]}
        spec.pop("autoscaling", None)
        for setting in (*CREDENTIAL_FILES, "predictionLog"):
            spec.get("serving", {}).pop(setting, None)
        return format_documents([document])

    def _explain_unrunnable(self, builder: ImageBuilder, image: str) -> str | None:
        probe = run_in_image(builder, image, self.platform, ["true"])
        if probe.returncode == 0:
            return None
        cause = probe.stderr.strip().partition("\n")[0]
        return f"{builder} cannot run it on this machine ({cause})"

    def _write_archive(self, manifest: str, target: IO[bytes]) -> None:
        with tarfile.open(fileobj=target, mode="w", dereference=True) as archive:
            entry = tarfile.TarInfo(MANIFEST_FILE)
            entry.size = len(manifest.encode())
            archive.addfile(entry, io.BytesIO(manifest.encode()))
            for bundle in set(self.bundles.values()):
                for file in bundle.files:
                    archive.add(file.path, f"{bundle.sha256}/{file.name}")


def _explain_uncheckable(manifest: str) -> str | None:
    """Return what an ensemble needs that only its pods have."""
    try:
        spec = load_manifest(manifest, folder="/").ensemble.spec
    except ManifestError as error:
        return f"the ensemble does not run on CPUs alone ({str(error).splitlines()[0]})"
    if any(DeviceKind.CPU not in member.device_kinds for member in spec.members):
        return "the ensemble does not run on CPUs alone"
    remote_fields = [spell(field) for field, source in find_sources(spec) if not source.uri.startswith("file://")]
    if remote_fields:
        return f"these files are remote: {format_names(remote_fields)}"
    if spec.placement.volumes or spec.placement.env:
        return "only pods have `placement.volumes` and `placement.env`"
    return None


def _parse_report(output: str) -> CheckReport:
    try:
        return CheckReport.model_validate_json(output.strip().rpartition("\n")[2])
    except ValidationError:  # the program has crashed
        return CheckReport()


def diagnose(finished: subprocess.CompletedProcess[str]) -> str:
    """Return the cause and the remedy of a failed check."""
    if finished.returncode == TIMEOUT_EXIT_CODE:
        return f"the check took over {TIMEOUT_SECONDS} seconds; push from a faster machine, or use --build-context"
    for pattern, diagnosis in _DIAGNOSES.items():
        if match := re.search(pattern, finished.stderr):
            return diagnosis.format(*match.groups())
    cause = finished.stderr.strip().rpartition("\n")[2] or f"the check exited with {finished.returncode}"
    return f"{cause}; if `ensemblectl verify` passes here, pin the packages that differ in `trainedWith`"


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
