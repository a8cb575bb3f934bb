"""Builds the command that adds an extra to this installation.

The project is not on PyPI, where its name could resolve to someone else's package. A command therefore names the source
that the installer recorded (PEP 610), or else only the third-party packages of the extra.
"""

from __future__ import annotations

import json
import re
import shlex
import sys
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import unquote, urlsplit

_PROJECT = "ensemblectl"
_IMAGE_PREFIX = "/opt/ensembles"
"""The virtual environment of the container images, which has no pip."""
_IMAGE_VARIANTS = {"gpu-cuda12": "cuda12", "gpu": "full", "torch": "full", "torch-extras": "full", "runtime": "onnx"}
"""The runtime image for each extra that cannot be added to another image, in order of precedence."""
_PUSHED_EXTRAS = {"autogluon", "gcs", "nnunet"}
"""The extras that `ensemblectl push` adds to an image by itself."""
_REQUIREMENT_OF_EXTRA = re.compile(r"""(?P<requirement>.+?)\s*(?:;| and)\s*extra == ["'](?P<extra>[\w-]+)["']""")


def suggest_extras(*extras: str, replacing: Sequence[str] = ()) -> str:
    """Return the remedy for missing extras: a shell command, or advice if this is a container image.

    Args:
        replacing: Packages to uninstall first, because they conflict with those of the extras.
    """
    if is_image():
        return _suggest_image(extras)
    arguments = _locate_source(extras) or list_requirements(extras)
    install = _format_pip_command("install", arguments)
    if not replacing:
        return install
    uninstall = _format_pip_command("uninstall", replacing)
    return f"{uninstall} && {install}"


def suggest_packages(*requirements: str) -> str:
    """Return the remedy for missing third-party packages, such as `pandas` or `torch<2.16`."""
    if is_image():
        return f"pin {' and '.join(requirements)} in `model.trainedWith`, and run `ensemblectl push --build-image`"
    return _format_pip_command("install", requirements)


def is_image() -> bool:
    """Return whether this interpreter is that of a runtime image."""
    return sys.prefix == _IMAGE_PREFIX and find_spec("pip") is None


def _suggest_image(extras: Sequence[str]) -> str:
    for extra, variant in _IMAGE_VARIANTS.items():
        if extra in extras:
            return f"use the runtime image '{variant}'"
    if _PUSHED_EXTRAS.issuperset(extras):
        return "build an image with `ensemblectl push --build-image`"
    arguments = f"--build-arg BASE=THIS_IMAGE --build-arg EXTRAS={','.join(extras)}"
    return f"derive an image in a clone: docker build -f runtime/extras.Dockerfile {arguments} -t NEW_IMAGE ."


def _format_pip_command(action: str, arguments: Sequence[str]) -> str:
    """Return a command that changes this interpreter's environment, whichever one is active in the user's shell."""
    environment = Path(sys.prefix)
    confirmation = ["-y"] if action == "uninstall" else []
    if (environment / "pipx_metadata.json").exists():
        command = ["pipx", "runpip", environment.name, action, *confirmation]
    elif find_spec("pip") is None:  # `uv venv` and `uv tool install` leave pip out
        command = ["uv", "pip", action, "--python", sys.executable]
    else:
        command = [sys.executable, "-m", "pip", action, *confirmation]
    return shlex.join([*command, *arguments])


def _locate_source(extras: Sequence[str]) -> list[str] | None:
    """Return pip's arguments for the extras of the recorded source, or None if it is unknown or has been deleted."""
    record = _read_metadata("direct_url.json")
    if not record:
        return None
    origin = json.loads(record)
    url = origin["url"]
    selection = f"[{','.join(extras)}]"
    if "vcs_info" in origin:
        # The pip that comes with Python 3.11 rejects a VCS URL without a host.
        url = re.sub(r"^file:///", "file://localhost/", url)
        url = f"{origin['vcs_info']['vcs']}+{url}@{origin['vcs_info']['commit_id']}"
    if "subdirectory" in origin:
        url = f"{url}#subdirectory={origin['subdirectory']}"

    local_path = unquote(urlsplit(origin["url"]).path)
    if origin["url"].startswith("file:") and not Path(local_path).exists():
        return None
    if origin.get("dir_info", {}).get("editable"):
        return ["--editable", f"{local_path}{selection}"]
    if url.startswith("file:") and "subdirectory" not in origin:
        return [f"{local_path}{selection}"]
    return [f"{_PROJECT}{selection} @ {url}"]


def list_requirements(extras: Sequence[str]) -> list[str]:
    """Return the third-party requirements of the extras, and of the extras that they include."""
    requirements = []
    for line in re.findall(r"^Requires-Dist: (.+)$", _read_metadata("METADATA"), re.MULTILINE):
        match = _REQUIREMENT_OF_EXTRA.fullmatch(line)
        if match is None or match["extra"] not in extras:
            continue
        included = re.fullmatch(rf"{_PROJECT}\[(.+)\]", match["requirement"])
        if included:
            requirements += list_requirements(included[1].split(","))
        else:
            requirements.append(match["requirement"])
    # Without metadata, the code runs from a checkout that was never installed.
    return list(dict.fromkeys(requirements)) or [f".[{','.join(extras)}]"]


def _read_metadata(name: str) -> str:
    """Return a file of the project's `.dist-info` folder, or an empty string."""
    from importlib import metadata  # slow to import, and only error messages need it

    for distribution in metadata.distributions(name=_PROJECT):
        # `pip install .` leaves an egg-info in the clone, which comes first for a Python that starts there.
        is_dist_info = distribution.read_text("METADATA") is not None
        if is_dist_info:
            return distribution.read_text(name) or ""
    return ""
