"""Python environments for the libraries that tests need, but that the project's own environment must not have.

An environment sees the library's packages first, and this checkout's packages behind them. Only the packages that
are missing or need another version are downloaded, so a library that uses torch does not install it again. They are
kept in `~/.cache/ensembles/environments`.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path

from packaging.utils import canonicalize_name

from support.testbed import enclosure

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "ensembles" / "environments"
UV = Path(sys.executable).with_name("uv")
COMMANDS = ("ensemblectl",)


def provide_environment(*requirements: str, without: Sequence[str] = ()) -> Path:
    """Return the `bin` folder of an environment with `requirements`. It has `python` and `ensemblectl`.

    Args:
        requirements: What to install, with exact versions, such as `monai==1.5.0`.
        without: Dependencies to leave out, such as `opencv-python` if its headless build is among the requirements.
    """
    installed = _list_installed()
    name = canonicalize_name(requirements[0].split("==")[0].split("[")[0])
    folder = CACHE / f"{name}-{_hash(sys.version, *requirements, *without, *sorted(installed))}"
    folder.mkdir(parents=True, exist_ok=True)
    packages = folder / "packages"
    # The packages are shared, but each checkout needs an interpreter that finds its own source code.
    interpreter = folder / f"venv-{_hash(sys.prefix)}"

    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not packages.exists():
            if enclosure.inside():
                raise RuntimeError(
                    f"{name} is not cached, and there is no network; list it in tests/support/downloads.py"
                )
            pins = _resolve(requirements, without, preferred=installed)
            install_packages(sorted(pins - installed), packages)
        _create_interpreter(interpreter, packages)
    return interpreter / "bin"


def _hash(*parts: str) -> str:
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:10]


def _list_installed() -> set[str]:
    """Return the third-party packages of this environment, as `name==version`."""
    distributions = metadata.distributions(path=[sysconfig.get_path("purelib")])
    versions = {canonicalize_name(package.name): package.version for package in distributions}
    return {f"{name}=={version}" for name, version in versions.items() if name != "ensemblectl"}


def _resolve(requirements: Sequence[str], without: Sequence[str], preferred: set[str]) -> set[str]:
    """Return the requirements with all their dependencies, as `name==version`."""
    with tempfile.TemporaryDirectory() as scratch:
        # uv keeps the versions in an existing output file wherever the requirements allow them.
        pins = Path(scratch) / "pins.txt"
        pins.write_text("\n".join(preferred))
        command = [UV, "pip", "compile", "-", "--quiet", "--no-header", "--no-annotate", "--python", sys.executable]
        command += ["--output-file", pins]
        command += [f"--no-emit-package={name}" for name in without]
        subprocess.run(command, input="\n".join(requirements), text=True, check=True, stdout=subprocess.DEVNULL)
        return {line for line in pins.read_text().splitlines() if line and not line.startswith("#")}


def install_packages(pins: Sequence[str], packages: Path) -> None:
    """Install packages into a folder, which exists only once all of them are there."""
    unfinished = packages.with_name(f"{packages.name}.unfinished")
    shutil.rmtree(unfinished, ignore_errors=True)
    unfinished.mkdir()
    if pins:
        command = [UV, "pip", "install", "--quiet", "--no-deps", "--python", sys.executable, "--target", unfinished]
        subprocess.run([*command, *pins], check=True)
    unfinished.rename(packages)


def _create_interpreter(folder: Path, packages: Path) -> None:
    if (folder / "complete").exists():
        return
    venv.create(folder, clear=True, symlinks=True)
    (site_packages,) = folder.glob("lib/python*/site-packages")
    lines = [f"import site; site.addsitedir({str(path)!r})\n" for path in (packages, sysconfig.get_path("purelib"))]
    (site_packages / "packages.pth").write_text("".join(lines))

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
