"""Images for the machines, built without a container engine's daemon and without a registry.

The base images come from debootstrap and conda-forge, and the project's from its Dockerfiles, whose layers stay cached.
Archives are cached by what is in them, so that nodes load the same file again.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from support.testbed.pythons import IMAGE_PYTHON, OLDEST_PYTHON, provide_standalone_python

REPOSITORY = Path(__file__).parents[3]
BASE = "localhost/debian:bookworm-slim"
PAUSE = "localhost/pause:1"
OPERATOR = "localhost/ensemble-operator:test"
RUNTIME = "localhost/ensemble-runtime:test-onnx"
KEPT_SECONDS = 3600.0
LABEL = "ensembles.dev/bed=image"
_CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")
_PAUSE_SOURCE = """
#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>
static void stop(int signal) { (void)signal; _exit(0); }
static void reap(int signal) { (void)signal; while (waitpid(-1, 0, WNOHANG) > 0); }
int main(void) {
    signal(SIGINT, stop);
    signal(SIGTERM, stop);
    signal(SIGCHLD, reap);
    for (;;) pause();
}
"""


class ImageError(Exception):
    """An image could not be built. The message ends with the tool's output."""


@dataclass(frozen=True)
class Image:
    """One image of the project.

    Attributes:
        name: Its full name, which is how pods ask for it.
        dockerfile: From the root of the repository.
        arguments: Its build arguments.
    """

    name: str
    dockerfile: str
    arguments: Mapping[str, str] = field(default_factory=dict)

    @property
    def python(self) -> str:
        return self.arguments.get("PYTHON", IMAGE_PYTHON)

    @property
    def base(self) -> str:
        return self.arguments.get("BASE", name_python_base(self.python))


def name_python_base(version: str) -> str:
    """Return the name of the stand-in for Docker Hub's image `python`."""
    return f"localhost/python:{version}-slim"


FULL = Image("localhost/ensemble-runtime:test-full", "runtime/Dockerfile", {"VARIANT": "full"})
"""With torch and CUDA: 6.4 GB, some ten minutes; for the slow targets."""
PROJECT = (Image(OPERATOR, "operator/Dockerfile"), Image(RUNTIME, "runtime/Dockerfile", {"VARIANT": "onnx"}))
OLDEST_RUNTIME = Image(f"{RUNTIME}-py{OLDEST_PYTHON}", "runtime/Dockerfile", {"PYTHON": OLDEST_PYTHON})
"""As from `make images PYTHON=3.11`."""


def with_extra(extra: str, *packages: str) -> Image:
    """Return `RUNTIME` with one of the project's extras. `packages` pin versions, such as `nnunetv2==2.8.1`."""
    arguments = {"BASE": RUNTIME, "EXTRAS": extra, "PACKAGES": " ".join(packages)}
    return Image(f"localhost/ensemble-runtime:test-{extra}", "runtime/extras.Dockerfile", arguments)


def provide_derived(image: Image) -> Path:
    """Return the archive of an image besides `PROJECT`, for `Node.load`. List the image in `support.downloads`.

    Raises:
        ImageError: A tool failed.
    """
    return provide((*PROJECT, image), print)[-1]


def provide_python_base(version: str) -> None:
    """Build the image that `name_python_base` names.

    Raises:
        ImageError: A tool failed.
    """
    with _building():
        if not _identity(name_python_base(version)):
            _build_python_base(version)


def provide(images: tuple[Image, ...], say: Callable[[str], None]) -> list[Path]:
    """Build what has changed; the archives that nodes load.

    Raises:
        ImageError: A tool failed.
    """
    with _building():
        if not _identity(PAUSE):
            say("building the pause image ...")
            _pause()
        _built(images, say)
        return [_archive(name) for name in (PAUSE, *(image.name for image in images))]


def build(image: Image, say: Callable[[str], None]) -> None:
    """Build an image if it has changed, for this machine alone.

    Raises:
        ImageError: A tool failed.
    """
    with _building():
        _built((image,), say)


@contextmanager
def _building() -> Iterator[None]:
    """Serialize builds, because builds of other checkouts use the same image names."""
    with (_cache() / "building.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _built(images: tuple[Image, ...], say: Callable[[str], None]) -> None:
    for i, image in enumerate(images, start=1):
        if not _identity(image.base):
            say(f"building {image.base} (once, about a minute) ...")
            _build_python_base(image.python)
        stamp, sources = _cache() / f"{_to_file_name(image.name)}.stamp", _hash_sources(image)
        if stamp.exists() and stamp.read_text() == f"{sources} {_identity(image.name)}":
            continue  # buildah takes 20 seconds to find that all layers are cached
        first = "" if _identity(image.name) else " (the first time: some minutes)"
        say(f"[{i}/{len(images)}] building {image.name} from {image.dockerfile} ...{first}")
        _build(image)
        stamp.write_text(f"{sources} {_identity(image.name)}")
    _prune()


def _hash_sources(image: Image) -> str:
    """Hash the build arguments, the base image, and the paths that .dockerignore admits."""
    rules = (REPOSITORY / ".dockerignore").read_text()
    digest = hashlib.sha256(repr((image, _identity(image.base), rules)).encode())
    for path in list_sources(REPOSITORY, rules):
        digest.update(repr((str(path), (REPOSITORY / path).read_bytes())).encode())
    return digest.hexdigest()


def list_sources(checkout: Path, rules: str) -> list[Path]:
    """Return the files that the rules of a .dockerignore admit, relative to the checkout."""
    roots = [checkout / rule.removeprefix("!") for rule in rules.splitlines() if rule.startswith("!")]
    paths = [path for root in roots for path in sorted([root, *root.rglob("*")])]
    files = [path.relative_to(checkout) for path in paths if path.is_file()]
    return [file for file in files if not _is_generated(file)]


def _is_generated(file: Path) -> bool:
    # `__pycache__` holds the compiled tree kernel as well as bytecode.
    return any(folder.name == "__pycache__" or folder.suffix == ".egg-info" for folder in file.parents)


def _to_file_name(image: str) -> str:
    return image.replace("/", "_").replace(":", "_")


def _pause() -> None:
    with tempfile.TemporaryDirectory() as place:
        program = Path(place) / "pause"
        _run("gcc", "-xc", "-Os", "-static", "-o", str(program), "-", given=_PAUSE_SOURCE)
        container = _run("buildah", "from", "scratch").strip()
        _run("buildah", "copy", container, str(program), "/pause")
        _run("buildah", "config", "--entrypoint", '["/pause"]', "--user", "65535:65535", container)
        _run("buildah", "commit", "--rm", container, PAUSE)


def _base() -> None:
    with tempfile.TemporaryDirectory() as place:
        root = Path(place) / "root"
        _run("debootstrap", "--variant=minbase", "bookworm", str(root))
        shutil.rmtree(root / "var/cache/apt/archives", ignore_errors=True)
        # Mirrors of this machine may be signed by an authority of its own. In a place of its own, too: the package
        # ca-certificates, which a Dockerfile installs, writes the usual one anew.
        shutil.copy(_CERTIFICATES, root / "etc/machine.crt")
        (root / "etc/pip.conf").write_text("[global]\ncert = /etc/machine.crt\n")
        container = _run("buildah", "from", "scratch").strip()
        _run("buildah", "add", container, str(root), "/")
        _run("buildah", "config", "--cmd", "bash", container)
        _run("buildah", "commit", "--rm", container, BASE)


def _build_python_base(version: str) -> None:
    if not _identity(BASE):
        _base()
    prefix = provide_standalone_python(version).resolve().parents[1]
    container = _run("buildah", "from", "--pull-never", BASE).strip()
    _run("buildah", "copy", container, str(prefix), "/opt/python")
    # The interpreter's own paths of certificates and time zones lead to the folder in which it was installed.
    variables = ("SSL_CERT_FILE=/etc/machine.crt", "PYTHONTZPATH=/usr/share/zoneinfo")
    for variable in ("PATH=/usr/sbin:/usr/bin:/sbin:/bin:/opt/python/bin", *variables):
        _run("buildah", "config", "--env", variable, container)
    _run("buildah", "commit", "--rm", container, name_python_base(version))


def _build(image: Image) -> None:
    arguments = {"BASE": image.base, **image.arguments}
    options = [part for key, value in arguments.items() for part in ("--build-arg", f"{key}={value}")]
    file = REPOSITORY / image.dockerfile
    command = ["buildah", "bud", "--isolation", "chroot", "--pull-never", "--layers", *options, "--label", LABEL]
    # The first stage is tagged too. Otherwise `_prune` would remove its layers as dangling.
    for stage in (["--target", "build", "--tag", f"{image.name}-build"], ["--tag", image.name]):
        _run(*command, *stage, "--file", str(file), str(REPOSITORY))


def _prune() -> None:
    """Remove what earlier builds have left behind: each change of the code replaces an image of half a gigabyte."""
    filters = ("--filter", "dangling=true", "--filter", f"label={LABEL}")
    # Failures are ignored: an image may be in use, or another build may change the list.
    listed = subprocess.run(["buildah", "images", "--quiet", "--no-trunc", *filters], capture_output=True, text=True)
    for left in listed.stdout.split():
        subprocess.run(["buildah", "rmi", left], capture_output=True)


def _archive(image: str) -> Path:
    """A file with an image, for nodes to load."""
    stem = _to_file_name(image)
    archive = _cache() / f"{stem}-{_identity(image)[:16]}.tar"
    if not archive.exists():
        for old in _cache().glob(f"{stem}-*.tar"):
            if time.time() - old.stat().st_mtime > KEPT_SECONDS:  # a cluster beside this one may still load it
                old.unlink()
        half_done = archive.with_suffix(".part")
        half_done.unlink(missing_ok=True)  # of a build that was killed
        _run("buildah", "push", "--quiet", image, f"docker-archive:{half_done}:{image}")
        half_done.rename(archive)
    return archive


def _cache() -> Path:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "ensembles" / "images"
    cache.mkdir(parents=True, exist_ok=True)
    return cache


def _identity(name: str) -> str:
    command = ["buildah", "inspect", "--type", "image", "--format", "{{.FromImageID}}", name]
    return subprocess.run(command, capture_output=True, text=True).stdout.strip()


def _run(*command: str, given: str | None = None) -> str:
    result = subprocess.run(command, input=given, capture_output=True, text=True)
    if result.returncode != 0:
        raise ImageError(f"{' '.join(command[:3])} failed:\n{(result.stdout + result.stderr)[-3000:]}")
    return result.stdout
