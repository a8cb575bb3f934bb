"""Builds and pushes an image with Docker, Podman or Buildah.

Builds are not reproducible, so an image is tagged with the hash of its context, and built only if the registry lacks
that tag. A retrained ensemble thus keeps its image, and can be updated in place. The large layers have a tag of
their own, so that builds on other machines start from the same bytes.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.registry_logins import REPOSITORY_PATTERN, is_plain_http
from ensemblectl.cluster.push.images.check import warn_unchecked
from ensemblectl.cluster.push.images.context import (
    BuildContext,
    extract_shared_context,
    hash_context,
    rebase_context,
    write_context,
)
from ensemblectl.util.choices import ImageBuilder
from ensemblectl.util.messages import note

_PROBE_SECONDS = 30
_STANDARD_ERROR = 2

CheckImage = Callable[[ImageBuilder, str], None]
"""Gets a local image, and raises an error if it must not be used."""


class ImageBuildError(EnsembleError):
    """An image cannot be built or pushed."""


def parse_reference(reference: str) -> tuple[str, str | None]:
    """Return the repository with its host, and the tag.

    Raises:
        ValueError: It names no registry, which each builder would complete differently, or is invalid.
    """
    match = re.fullmatch(rf"{REPOSITORY_PATTERN}(:(?P<tag>\w[\w.-]{{0,127}}))?", f"oci://{reference}", re.ASCII)
    if match is None or not re.match(r"\w.*[.:]|localhost$", match["host"]):
        raise ValueError("expected HOST/REPOSITORY with an optional tag, such as registry.example.com/team/runtime")
    return f"{match['host']}/{match['repository']}", match["tag"]


def provide_image(
    context: BuildContext, reference: str, platform: str, builder: ImageBuilder | None, check: CheckImage
) -> str:
    """Check an image, which is built and pushed unless the registry has it, and return its reference by digest.

    Raises:
        ImageBuildError: There is no builder, or it failed.
        StorageError: The registry is unreachable, or rejects the login.
    """
    from ensemblectl.cluster.push.registry import Repository  # needs the extra `oci`

    name, user_tag = parse_reference(reference)
    repository = Repository(f"oci://{name}")
    tag = f"env-{hash_context(context, platform)}"
    image = f"{name}:{tag}"

    candidates = [builder] if builder else list(ImageBuilder)
    digest = repository.find_image(tag)
    if digest is None:
        builder = _find_builder(candidates)
        shared_context = extract_shared_context(context)
        shared_tag = f"shared-{hash_context(shared_context, platform)}"
        shared_image = f"{name}:{shared_tag}"
        has_shared_image = repository.find_image(shared_tag) is not None
        if has_shared_image:
            _transfer_image(builder, "pull", shared_image, "--platform", platform)
        else:
            build_image(builder, shared_context, shared_image, platform)
        build_image(builder, rebase_context(context, shared_image), image, platform)
        check(builder, image)
        if not has_shared_image:
            _transfer_image(builder, "push", shared_image)
        _transfer_image(builder, "push", image)
        digest = repository.find_image(tag)
    else:
        note(f"the registry already has {image}")
        _check_pushed_image(candidates, image, platform, check)
    if digest is None:
        raise ImageBuildError(f"--build-image: the registry lacks {image} after the push; check {builder}'s mirrors")

    if user_tag is not None and repository.find_image(user_tag) != digest:
        repository.tag_image(digest, user_tag)
    return f"{name}@{digest}"


def _check_pushed_image(candidates: Sequence[ImageBuilder], image: str, platform: str, check: CheckImage) -> None:
    """Check an image again, because the ensemble's code may have changed without its pins."""
    try:
        builder = _find_builder(candidates)
        _transfer_image(builder, "pull", image, "--platform", platform)
    except ImageBuildError:
        warn_unchecked("no builder on this machine can pull it")
        return
    check(builder, image)


def _find_builder(candidates: Sequence[ImageBuilder]) -> ImageBuilder:
    """Return the first builder that works. A client may be installed without a running engine."""
    for builder in candidates:
        with suppress(OSError, subprocess.SubprocessError):
            subprocess.run([builder, "info"], capture_output=True, check=True, timeout=_PROBE_SECONDS)
            return builder
    causes = [f"`{name} info` fails" if shutil.which(name) else f"{name} is not installed" for name in candidates]
    raise ImageBuildError(
        f"--build-image: {', '.join(causes)}; install or start a builder, or pass --build-context to build elsewhere"
    )


def build_image(builder: ImageBuilder, context: BuildContext, image: str, platform: str) -> None:
    """Build an image on this machine.

    Raises:
        ImageBuildError: The builder failed.
    """
    options = ["--platform", platform, "--tag", image]
    if builder is ImageBuilder.BUILDAH:
        options.append("--layers")  # the others cache layers by default
    if os.environ.get("PIP_INDEX_URL"):
        options += ["--secret", "id=PIP_INDEX_URL,env=PIP_INDEX_URL"]  # builders log and record build arguments
    note(f"building {image} for {platform} with {builder}")
    with tempfile.TemporaryDirectory(prefix="ensemble-image-") as folder:
        write_context(context, Path(folder))
        remedy = "see its output above; correct `trainedWith`, or for a mirror set PIP_INDEX_URL and --base-image"
        _run_builder([builder, "build", *options, folder], remedy)


def _transfer_image(builder: ImageBuilder, action: str, image: str, *options: str) -> None:
    host = image.partition("/")[0]
    # Docker has no such option: its daemon lists the insecure registries.
    if is_plain_http(host) and builder is not ImageBuilder.DOCKER:
        options = (*options, "--tls-verify=false")
    _run_builder([builder, action, *options, image], f"run `{builder} login {host}` as a user who may {action}")


def _run_builder(command: Sequence[str], remedy: str) -> None:
    environment = os.environ | {"DOCKER_BUILDKIT": "1"}  # secret mounts need it, and it is the default since Docker 23
    # Standard output is reserved for the manifest.
    exit_code = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, stdout=_STANDARD_ERROR).returncode
    if exit_code != 0:
        raise ImageBuildError(f"--build-image: `{' '.join(command[:2])}` exited with {exit_code}; {remedy}")
