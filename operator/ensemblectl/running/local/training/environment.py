"""Builds and caches a virtual environment with the versions of training.

This project is linked into the environment and never installed, so it does not matter where it came from. If the
environment has this interpreter's version of Python, it holds only the packages that differ, and finds the others on
this interpreter's path. That includes torch, plug-ins and the user's own packages.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

import ensemble_runtime
import ensemblectl
from ensemble_runtime.config.pins import (
    PYTHON,
    SCIKIT_LEARN,
    XGBOOST,
    normalize_name,
    parse_requirements,
    split_pin,
    to_versions,
)
from ensemble_runtime.data.versions.installed import read_installed_versions
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.installation import list_requirements, suggest_extras
from ensemble_runtime.util.logs import redact_passwords
from ensemblectl.running.local.profile_store import get_default_root, replace_file
from ensemblectl.running.local.training.requirements import (
    OLDEST_VERSIONS,
    PROJECT,
    TrainingVersions,
    parse_name,
    substitute_cpu_build,
)
from ensemblectl.util.messages import note, progress

_SERVING_EXTRAS = ("runtime", "trees", "data", "cli-core")
_OPTIONAL_EXTRAS = ("gpu", "azure", "gcs", "grpc", "hf", "openvino", "otel", "s3", "tokenizers")
"""Another version of Python needs its own copy of these, as far as they are installed."""
_UV_SECONDS = 3600
_MAX_ERROR_LENGTH = 600


class TrainingEnvironmentError(EnsembleError):
    """The environment cannot be built."""


@dataclass(frozen=True)
class Environment:
    """An interpreter, and the versions that it has by name."""

    python: Path
    versions: Mapping[str, str]


def provide_training_environment(versions: TrainingVersions) -> Environment:
    """Return an environment with these versions, and build it unless it is cached.

    Raises:
        TrainingEnvironmentError: uv is missing, no wheels satisfy the versions, or the cache is not writable.
    """
    identity = [
        versions.required,
        versions.preferred,
        read_installed_versions(),
        sys.prefix,
        _list_search_path(),
        read_project_files(),
        *(hashlib.sha256(path.read_bytes()).hexdigest() for path in versions.wheels.values()),
    ]
    key = hashlib.sha256(json.dumps(identity, sort_keys=True).encode()).hexdigest()[:16]
    folder = get_default_root().absolute().with_name("training-environments") / key
    python = folder / "bin" / "python"
    record = folder / "versions.json"
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with folder.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not (record.exists() and python.exists()):
                shutil.rmtree(folder, ignore_errors=True)  # the remains of an interrupted build
                with progress() as bar:
                    bar.add_task("building the training environment", total=None, detail="")
                    replace_file(record, json.dumps(_build_environment(folder, versions)))
            return Environment(python, json.loads(record.read_text()))
    except OSError as error:
        raise TrainingEnvironmentError(
            f"--training-env: {folder}: {error.strerror}; set XDG_CACHE_HOME to a writable folder"
        ) from error


def _build_environment(folder: Path, versions: TrainingVersions) -> dict[str, str]:
    """Create the environment, and return its versions."""
    installed = read_installed_versions()
    python, pins = _choose_python(versions)
    shares_packages = python == installed[PYTHON]
    inherited = installed if shares_packages else {}
    missing = [pin for pin in pins if not _is_installed(pin, inherited)]
    missing += map(str, versions.wheels.values())

    note(f"installing for Python {python} into {folder}: {', '.join(missing) or 'nothing'}")
    _run_uv("venv", "--no-project", "--python", sys.executable if shares_packages else python, str(folder))
    if missing:
        _run_uv("pip", "install", "--python", str(folder), "--no-deps", "--only-binary", ":all:", *missing)

    (site_packages,) = folder.glob("lib/python*/site-packages")
    _link_project(site_packages)
    if shares_packages:
        lines = [f"import site; site.addsitedir({path!a})\n" for path in _list_search_path()]
        (site_packages / "inherited.pth").write_text("".join(lines))
    added, _ = parse_requirements("\n".join(missing))
    return inherited | to_versions(added) | {PYTHON: python}


def _is_installed(pin: str, installed: Mapping[str, str]) -> bool:
    name, version = split_pin(pin)
    return installed.get(normalize_name(name)) == version


def _choose_python(versions: TrainingVersions) -> tuple[str, list[str]]:
    """Return a version of Python and the packages for it. Old libraries have no wheels for a new Python."""
    if PYTHON in versions.required:
        candidates = [versions.required[PYTHON]]
    else:
        candidates = [read_installed_versions()[PYTHON], OLDEST_VERSIONS[PYTHON]]
    *preferred, last = dict.fromkeys(candidates)
    for python in preferred:
        with suppress(TrainingEnvironmentError):
            return python, _resolve_packages(versions, python)
    return last, _resolve_packages(versions, last)


def _resolve_packages(versions: TrainingVersions, python: str) -> list[str]:
    """Return every package of the environment as `name==version`."""
    installed = read_installed_versions()
    extras = _SERVING_EXTRAS if python == installed[PYTHON] else (*_SERVING_EXTRAS, *_OPTIONAL_EXTRAS)
    requirements = [*_list_runtime_requirements(extras, versions), *versions.preferred, *versions.list_limits()]
    if sys.platform == "linux":
        requirements = list(map(substitute_cpu_build, requirements))
    requirements += versions.format_pins(versions.required)
    # uv then takes the file also where another package requires its name.
    requirements += [f"{name} @ {path.as_uri()}" for name, path in versions.wheels.items()]

    with tempfile.TemporaryDirectory() as scratch:
        source = Path(scratch, "requirements.in")
        source.write_text("\n".join(requirements))
        # uv keeps the versions in an existing output file wherever the requirements allow them.
        output = Path(scratch, "requirements.txt")
        output.write_text("\n".join(versions.format_pins(installed | versions.preferred)))
        options = ["--python", sys.executable, "--python-version", python, "--only-binary", ":all:"]
        _run_uv("pip", "compile", str(source), "--output-file", str(output), "--no-emit-package", PROJECT, *options)
        return re.findall(r"^[\w.-]+==\S+", output.read_text(), re.MULTILINE)


def _list_runtime_requirements(extras: Sequence[str], versions: TrainingVersions) -> list[str]:
    """Return what the runtime needs: the installed packages of these extras, and those for the models' libraries."""
    requirements = [line for line in metadata.requires(PROJECT) or () if "extra ==" not in line]
    requirements += [line for line in list_requirements(extras) if parse_name(line) in read_installed_versions()]
    if SCIKIT_LEARN in versions.required or XGBOOST in versions.required:
        requirements += list_requirements(["sklearn"])
    return [line for line in requirements if parse_name(line) not in versions.required]


def _list_search_path() -> list[str]:
    """Return the folders of this interpreter's packages. The first entry of `sys.path` is only the script's folder."""
    return [path for path in sys.path[1:] if Path(path).is_absolute() and Path(path).is_dir()]


def read_project_files() -> dict[str, str]:
    """Return the metadata in which the runtime finds its version and its entry points."""
    project = metadata.distribution(PROJECT)
    return {
        "METADATA": project.read_text("METADATA") or project.read_text("PKG-INFO") or "",
        "entry_points.txt": project.read_text("entry_points.txt") or "",
    }


def _link_project(site_packages: Path) -> None:
    for package in (ensemble_runtime, ensemblectl):
        (site_packages / package.__name__).symlink_to(package.__path__[0])
    folder = site_packages / f"{PROJECT}-{ensemble_runtime.__version__}.dist-info"
    folder.mkdir()
    for name, text in read_project_files().items():
        (folder / name).write_text(text, encoding="utf-8")


def _run_uv(*arguments: str) -> None:
    program = [sys.executable, "-P", "-m", "uv"] if find_spec("uv") else ["uv"]
    try:
        # uv reads settings from the working directory, where a downloaded model could name an index.
        finished = subprocess.run(
            [*program, "--quiet", "--color", "never", *arguments],
            cwd="/",
            env=_build_uv_environment(),
            capture_output=True,
            text=True,
            timeout=_UV_SECONDS,
        )
    except FileNotFoundError:
        raise TrainingEnvironmentError(
            f"--training-env: uv is not installed; {suggest_extras('training-env')}"
        ) from None
    except subprocess.TimeoutExpired:
        raise TrainingEnvironmentError(f"--training-env: uv took over {_UV_SECONDS} s; check the network") from None
    if finished.returncode:
        cause = " ".join(redact_passwords(finished.stderr).split())[:_MAX_ERROR_LENGTH]
        raise TrainingEnvironmentError(
            f"--training-env: uv cannot build the environment ({cause}); check the recorded versions, and set "
            "UV_DEFAULT_INDEX if you use a mirror of PyPI, or SSL_CERT_FILE if the system does not trust its authority"
        )


def _build_uv_environment() -> dict[str, str]:
    """Return variables with which uv trusts the system's certificate authorities, as pip does, instead of its own."""
    names = ("UV_SYSTEM_CERTS", "UV_NATIVE_TLS")  # older releases know only the second
    has_user_choice = any(name in os.environ for name in names)
    defaults = {} if has_user_choice else dict.fromkeys(names, "true")
    return {**os.environ, **defaults}
