"""Packs an installed package into a wheel. It has the files that ran, even if their source is gone."""

from __future__ import annotations

import base64
import csv
import hashlib
import io
import re
import stat
import zipfile
from collections.abc import Collection, Mapping
from importlib.util import find_spec
from pathlib import Path

from packaging.requirements import Requirement
from packaging.tags import sys_tags

from ensemble_runtime.config.pins import normalize_name
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.packing.installed import Package

MAX_BYTES = 2**31
_COMMENT = b"Written by ensemblectl.save"
_PURE_TAG = "py3-none-any"


def write_wheel(package: Package, installed: Collection[str], folder: Path) -> Path:
    """Write a wheel that requires only `installed` packages. Equal files give equal bytes.

    Raises:
        SaveError: The package's files cannot be found, or are too large.
    """
    files = _list_installed_files(package) if package.project is None else _list_source_files(package)
    size = sum(path.stat().st_size for path in files.values())
    if size > MAX_BYTES:
        raise SaveError(
            f"package '{package.name}': got {size >> 20:,} MiB, expected at most {MAX_BYTES >> 20:,} for one that is "
            "stored in the folder; install it from an index"
        )
    if package.project is not None and not files:
        raise SaveError(f"package '{package.name}': its modules cannot be found; install it without `--editable`")

    stem = f"{package.name.replace('-', '_')}-{package.distribution.version}"
    tags = _list_tags(package, files)
    information = {
        "METADATA": _format_metadata(package, installed),
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: false\n" + "".join(f"Tag: {tag}\n" for tag in tags),
        "entry_points.txt": package.distribution.read_text("entry_points.txt") or "",
    }
    folder.mkdir(exist_ok=True)
    path = folder / f"{stem}-{_compress_tags(tags)}.whl"
    record = io.StringIO()
    rows = csv.writer(record, lineterminator="\n")
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.comment = _COMMENT
        for name, file in sorted(files.items()):
            is_executable = bool(file.stat().st_mode & stat.S_IXUSR)
            rows.writerow(_add_file(wheel, name, file.read_bytes(), is_executable=is_executable))
        for name, text in information.items():
            rows.writerow(_add_file(wheel, f"{stem}.dist-info/{name}", text.encode()))
        rows.writerow((f"{stem}.dist-info/RECORD", "", ""))
        _add_file(wheel, f"{stem}.dist-info/RECORD", record.getvalue().encode())
    return path


def is_saved_wheel(path: Path) -> bool:
    """Return whether `write_wheel` has written a file, as opposed to the user."""
    try:
        with zipfile.ZipFile(path) as wheel:
            return wheel.comment == _COMMENT
    except (OSError, zipfile.BadZipFile):
        return False


def _add_file(wheel: zipfile.ZipFile, name: str, content: bytes, *, is_executable: bool = False) -> tuple[str, ...]:
    """Write a file with a fixed timestamp, and return its row of RECORD."""
    entry = zipfile.ZipInfo(name)
    entry.external_attr = (stat.S_IFREG | (0o755 if is_executable else 0o644)) << 16
    wheel.writestr(entry, content, zipfile.ZIP_DEFLATED, compresslevel=1)
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
    return name, f"sha256={digest}", str(len(content))


def _list_installed_files(package: Package) -> dict[str, Path]:
    """Leave out the installer's metadata, because `direct_url.json` may hold a token."""
    files = {}
    for entry in package.distribution.files or ():
        is_outside = entry.is_absolute() or ".." in entry.parts
        is_generated = entry.parts[0].endswith(".dist-info") or "__pycache__" in entry.parts
        if not is_outside and not is_generated and (package.root / entry).is_file():
            files[entry.as_posix()] = package.root / entry
    return files


def _list_source_files(package: Package) -> dict[str, Path]:
    files: dict[str, Path] = {}
    for spec in filter(None, map(find_spec, package.modules)):
        for folder in map(Path, spec.submodule_search_locations or ()):
            files |= {f"{spec.name}/{path.relative_to(folder).as_posix()}": path for path in folder.rglob("*")}
        if spec.origin and not spec.submodule_search_locations:
            files[Path(spec.origin).name] = Path(spec.origin)
    # Hidden files, such as `.env`, are not part of the package.
    visible = [name for name in files if not re.search(r"/(\.|__pycache__)", name)]
    return {name: files[name] for name in visible if files[name].is_file()}


def _list_tags(package: Package, files: Mapping[str, Path]) -> list[str]:
    tags = re.findall(r"^Tag: (\S+)", package.distribution.read_text("WHEEL") or "", re.MULTILINE)
    if tags:
        return tags
    is_compiled = any(name.endswith((".so", ".pyd")) for name in files)
    return [str(next(iter(sys_tags()))) if is_compiled else _PURE_TAG]


def _compress_tags(tags: list[str]) -> str:
    """Join tags as a wheel's name does, such as `py2.py3-none-any`."""
    parts = zip(*(tag.split("-") for tag in tags), strict=True)
    return "-".join(".".join(sorted(set(choices))) for choices in parts)


def _format_metadata(package: Package, installed: Collection[str]) -> str:
    """A requirement that is not installed has not run, and its name may be private too."""
    lines = ["Metadata-Version: 2.1", f"Name: {package.name}", f"Version: {package.distribution.version}"]
    lines += [f"Provides-Extra: {extra}" for extra in package.distribution.metadata.get_all("Provides-Extra") or ()]
    for declared in package.requirements:
        if normalize_name(declared.name) in installed:
            requirement = Requirement(str(declared))
            requirement.url = None  # that package has a wheel of its own
            lines.append(f"Requires-Dist: {requirement}")
    return "\n".join(lines) + "\n"
