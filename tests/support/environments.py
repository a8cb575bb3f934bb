"""Python environments for the libraries that tests need, but that the project's own environment must not have.

An environment sees the library's packages first, and this checkout's packages behind them. Only the packages that
are missing or need another version are downloaded, so a library that uses torch does not install it again. They are
kept in `~/.cache/ensembles/environments`. An environment with the oldest Python shares only the project itself.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path

from packaging.utils import canonicalize_name

from ensemble_runtime.util.installation import list_requirements
from ensemblectl.running.local.training.requirements import substitute_cpu_build
from support.testbed import enclosure
from support.testbed.pythons import OLDEST_PYTHON, provide_standalone_python

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "ensembles" / "environments"
UV = Path(sys.executable).with_name("uv")
COMMANDS = ("ensemblectl",)
OLD_IMAGE_LOCK = Path(__file__).parents[2] / "requirements" / f"runtime-full-py{OLDEST_PYTHON}.lock"
_OLD_EXTRAS = ("cli-core", "data", "oci", "openvino", "runtime", "s3", "tokenizers", "trees")


def provide_environment(*requirements: str, without: Sequence[str] = ()) -> Path:
    """Return the `bin` folder of an environment with `requirements`. It has `python` and `ensemblectl`.

    Args:
        requirements: What to install, with exact versions, such as `monai==1.5.0`.
        without: Dependencies to leave out, such as `opencv-python` if its headless build is among the requirements.
    """
    installed = _list_installed()
    return _provide(Path(sys.executable), requirements, without, preferred=installed, inherited=installed)


def provide_old_environment(*requirements: str) -> Path:
    """Return the `bin` folder of an environment like the runtime image with the oldest Python, plus `requirements`."""
    named = {_parse_name(requirement) for requirement in requirements}
    own = [line for line in list_requirements(_OLD_EXTRAS) if _parse_name(line) not in named]
    own = [*map(substitute_cpu_build, own), "numpy", "pydantic"]
    locked = set(re.findall(r"^[a-z]\S+", OLD_IMAGE_LOCK.read_text(), re.MULTILINE))
    python = provide_standalone_python(OLDEST_PYTHON)
    return _provide(python, [*requirements, *own], (), preferred=locked, inherited=set())


def locate_packages(environment: Path) -> Path:
    """Return the folder with the packages that were installed for an environment's `bin` folder."""
    return environment.parents[1] / "packages"


def _provide(
    python: Path, requirements: Sequence[str], without: Sequence[str], *, preferred: set[str], inherited: set[str]
) -> Path:
    name = _parse_name(requirements[0])
    version = sys.version if inherited else str(python)
    folder = CACHE / f"{name}-{_hash(version, *requirements, *without, *sorted(preferred))}"
    folder.mkdir(parents=True, exist_ok=True)
    # The packages are shared, but each checkout needs an interpreter that finds its own source code.
    programs = folder / f"venv-{_hash(sys.prefix)}" / "bin"
    packages = locate_packages(programs)

    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not packages.exists():
            if enclosure.inside():
                raise RuntimeError(
                    f"{name} is not cached, and there is no network; list it in tests/support/downloads.py"
                )
            pins = _resolve(python, requirements, without, preferred)
            install_packages(sorted(pins - inherited), packages, python)
        _create_interpreter(programs.parent, python, packages, inherits=bool(inherited))
    return programs


def _parse_name(requirement: str) -> str:
    return canonicalize_name(re.split(r"[^\w.-]", requirement)[0])


def _hash(*parts: str) -> str:
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:10]


def _list_installed() -> set[str]:
    """Return the third-party packages of this environment, as `name==version`."""
    distributions = metadata.distributions(path=[sysconfig.get_path("purelib")])
    versions = {canonicalize_name(package.name): package.version for package in distributions}
    return {f"{name}=={version}" for name, version in versions.items() if name != "ensemblectl"}


def _resolve(python: Path, requirements: Sequence[str], without: Sequence[str], preferred: set[str]) -> set[str]:
    """Return the requirements with all their dependencies, as `name==version`."""
    with tempfile.TemporaryDirectory() as scratch:
        # uv keeps the versions in an existing output file wherever the requirements allow them.
        pins = Path(scratch) / "pins.txt"
        pins.write_text("\n".join(preferred))
        command = [UV, "pip", "compile", "-", "--quiet", "--no-header", "--no-annotate", "--python", python]
        command += ["--output-file", pins]
        command += [f"--no-emit-package={name}" for name in without]
        subprocess.run(command, input="\n".join(requirements), text=True, check=True, stdout=subprocess.DEVNULL)
        return {line for line in pins.read_text().splitlines() if line and not line.startswith("#")}


def install_packages(pins: Sequence[str], packages: Path, python: Path | str = sys.executable) -> None:
    """Install packages into a folder, which exists only once all of them are there."""
    unfinished = packages.with_name(f"{packages.name}.unfinished")
    shutil.rmtree(unfinished, ignore_errors=True)
    unfinished.mkdir()
    if pins:
        command = [UV, "pip", "install", "--quiet", "--no-deps", "--python", python, "--target", unfinished]
        subprocess.run([*command, *pins], check=True)
    unfinished.rename(packages)


def _create_interpreter(folder: Path, python: Path, packages: Path, *, inherits: bool) -> None:
    if (folder / "complete").exists():
        return
    subprocess.run([python, "-m", "venv", "--clear", "--without-pip", folder], check=True)
    (site_packages,) = folder.glob("lib/python*/site-packages")
    own_packages = Path(sysconfig.get_path("purelib"))
    folders = [packages, own_packages] if inherits else [packages]
    lines = [f"import site; site.addsitedir({str(path)!r})\n" for path in folders]
    (site_packages / "packages.pth").write_text("".join(lines))
    if not inherits:
        for path in own_packages.glob("*ensemblectl*"):  # the editable installation
            (site_packages / path.name).symlink_to(path)

    scripts = [Path(sys.executable).with_name(command) for command in COMMANDS]
    scripts += packages.glob("bin/*")
    for script in scripts:
        _copy_script(script, folder / "bin")
    (folder / "complete").touch()


def _copy_script(script: Path, folder: Path) -> None:
    """Copy a command into an environment's `bin` folder, so that it runs with that environment's Python."""
    if not script.is_file():
        return
    first_line, _, rest = script.read_bytes().partition(b"\n")
    copy = folder / script.name
    if first_line.startswith(b"#!") and b"python" in first_line:
        copy.write_bytes(f"#!{folder / 'python'}\n".encode() + rest)
        copy.chmod(0o755)
    else:
        copy.symlink_to(script)
