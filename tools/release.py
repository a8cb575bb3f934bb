"""Builds the release artifacts from the version in pyproject.toml. `make release` runs it. Nothing is published."""

from __future__ import annotations

import argparse
import hashlib
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]
NAMESPACE = "ensembles"
IMAGES = ("operator", "runtime-onnx", "runtime-full", "runtime-cuda12")
"""The images, by the names of their lock files."""
PACKAGE_SOURCES = ("pyproject.toml", "README.md", "LICENSE", "operator", "runtime")

_VERSION = r"(?:0|[1-9]\d*)(?:\.(?:0|[1-9]\d*)){2}"
_IMAGE_TAG = rf"(?<=ensemble-operator:){_VERSION}|(?<=ensemble-runtime:){_VERSION}"
_VERSION_COPIES = {
    "pyproject.toml": rf'(?<=^version = "){_VERSION}',
    "runtime/ensemble_runtime/__init__.py": rf'(?<=^__version__ = "){_VERSION}',
    "charts/ensembles/Chart.yaml": rf"(?<=^version: ){_VERSION}|(?<=^appVersion: ){_VERSION}",
    "README.md": rf"(?<=^This is version ){_VERSION}",
    "examples/kubernetes/*.yaml": _IMAGE_TAG,
    "docs/**/*.md": _IMAGE_TAG,
}
"""Files that repeat the version, and a regular expression for each occurrence."""


class ReleaseError(Exception):
    """The release cannot be built. The message states the cause and the remedy."""


def read_version(root: Path = ROOT) -> str:
    """Return the project's version.

    Raises:
        ReleaseError: A file names a different version.
    """
    version = tomllib.loads((root / "pyproject.toml").read_text())["project"]["version"]
    _validate_version(version)
    for glob, pattern in _VERSION_COPIES.items():
        for file in root.glob(glob):
            if others := set(re.findall(pattern, file.read_text(), re.MULTILINE)) - {version}:
                raise ReleaseError(
                    f"{file.relative_to(root)}: got version {min(others)}, expected {version} as in pyproject.toml; "
                    f"run `python tools/release.py --set-version {version}`"
                )
    return str(version)


def set_version(version: str, root: Path = ROOT) -> None:
    """Write a new version into every file that names it."""
    _validate_version(version)
    for glob, pattern in _VERSION_COPIES.items():
        for file in root.glob(glob):
            text = file.read_text()
            if (changed := re.sub(pattern, version, text, flags=re.MULTILINE)) != text:
                file.write_text(changed)


def _validate_version(version: str) -> None:
    # Python and Helm spell pre-releases differently, so one string could not name both.
    if not re.fullmatch(_VERSION, version):
        raise ReleaseError(f"version: got '{version}', expected MAJOR.MINOR.PATCH, such as 1.2.0")


def build_release(folder: Path, registry: str, tag: str | None) -> list[Path]:
    """Build all artifacts into a folder, and return their paths.

    Args:
        folder: The destination. Artifacts arrive there only after all of them were built.
        registry: The registry from which the chart and install.yaml pull images.
        tag: The Git tag being released, if any.

    Raises:
        ReleaseError: The tag does not match the version, or a build tool failed.
    """
    version = read_version()
    if tag is not None and tag != f"v{version}":
        raise ReleaseError(f"--tag: got '{tag}', expected 'v{version}' as in pyproject.toml")
    if not re.fullmatch(r"[a-z0-9][a-z0-9.-]*(:\d+)?(/[a-z0-9][a-z0-9._-]*)*", registry):
        raise ReleaseError(f"--registry: got '{registry}', expected a lower-case name such as ghcr.io/OWNER")
    with tempfile.TemporaryDirectory() as temporary:
        work, staged = Path(temporary), Path(temporary, "dist")
        _build_python_packages(work / "source", staged)
        _build_chart(work / "chart", staged, registry)
        for image in IMAGES:
            _build_sbom(image, staged / f"ensemble-{image}-{version}.cdx.json")
        sums = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in sorted(staged.iterdir())]
        (staged / "SHA256SUMS").write_text("".join(sums))
        shutil.copytree(staged, folder, dirs_exist_ok=True)
        return [folder / file.name for file in sorted(staged.iterdir())]


def _build_python_packages(source: Path, folder: Path) -> None:
    """Build the sdist from a copy without earlier build products, and the wheel from the sdist."""
    source.mkdir()
    for name in PACKAGE_SOURCES:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
        else:
            shutil.copy(ROOT / name, source)
    _run(sys.executable, "-m", "build", "--no-isolation", "--outdir", folder, source)


def _build_chart(chart: Path, folder: Path, registry: str) -> None:
    """Package the chart with the registry as its default, and render install.yaml from that package."""
    shutil.copytree(ROOT / "charts" / "ensembles", chart)
    values = chart / "values.yaml"
    text, count = re.subn(r"(?<=^  imageRegistry: ).*", registry, values.read_text(), flags=re.MULTILINE)
    if count != 1:
        raise ReleaseError(f"values.yaml: found global.imageRegistry {count} times, expected once")
    values.write_text(text)
    helm = _find_helm()
    _run(helm, "package", chart, "--destination", folder)
    (package,) = folder.glob("ensembles-*.tgz")
    objects = _run(helm, "template", "ensembles", package, "--namespace", NAMESPACE, "--no-hooks")
    (folder / "install.yaml").write_text(
        "# The operator with the chart's default values. Install it with: kubectl apply --server-side -f install.yaml\n"
        "# `kubectl delete -f install.yaml` also deletes the CRDs, and with them every ensemble.\n"
        f"apiVersion: v1\nkind: Namespace\nmetadata:\n  name: {NAMESPACE}\n{objects}"
    )


def _find_helm() -> Path:
    """Return Helm from the PATH, or else the version that the tests install."""
    if found := shutil.which("helm"):
        return Path(found)
    sys.path.insert(0, str(ROOT / "tests"))
    from support.testbed import binaries

    if binaries.missing(["helm"]):
        raise ReleaseError("helm is not on the PATH; install Helm 3.17 or later")
    return binaries.provide(["helm"], print)["helm"]


def _build_sbom(image: str, file: Path) -> None:
    """Write a CycloneDX SBOM of the Python packages that an image installs."""
    lock, project = ROOT / "requirements" / f"{image}.lock", ROOT / "pyproject.toml"
    options = ("--pyproject", project, "--output-reproducible", "--output-file", file)
    _run(sys.executable, "-m", "cyclonedx_py", "requirements", lock, *options)


def _run(*command: str | Path) -> str:
    result = subprocess.run(command, capture_output=True, text=True)
    if result.returncode != 0:
        raise ReleaseError(f"`{' '.join(map(str, command))}` failed:\n{(result.stdout + result.stderr)[-2000:]}")
    return result.stdout


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=ROOT / "dist", help="output folder (default: dist/)")
    parser.add_argument("--registry", default="localhost", help="registry of the images (default: localhost)")
    parser.add_argument("--tag", help="fail unless this Git tag is v followed by the version")
    parser.add_argument("--set-version", metavar="X.Y.Z", help="write this version into the sources, and build nothing")
    options = parser.parse_args()
    try:
        if options.set_version is not None:
            set_version(options.set_version)
        else:
            print(*build_release(options.out, options.registry, options.tag), sep="\n")
    except ReleaseError as error:
        sys.exit(f"release: {error}")


if __name__ == "__main__":
    main()
