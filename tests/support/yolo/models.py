"""Exports that Ultralytics really wrote, with its own predictions. It is AGPL, so it has an environment of its own."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from support.environments import CACHE, provide_environment

REQUIREMENT = "ultralytics==8.4.277"
SCRIPT = Path(__file__).with_name("run_ultralytics.py")


def provide_python() -> Path:
    """Return the interpreter that can import Ultralytics."""
    return provide_environment(REQUIREMENT) / "python"


def build_offline_variables(settings_folder: Path) -> dict[str, str]:
    """Return the environment variables that keep Ultralytics silent, offline, and out of the user's settings."""
    return {"YOLO_OFFLINE": "1", "YOLO_AUTOINSTALL": "0", "YOLO_VERBOSE": "0", "YOLO_CONFIG_DIR": str(settings_folder)}


def provide_folds() -> Path:
    """Return a folder with three folds of a detector, and the photos and predictions for them."""
    return _provide_folder("--only-folds")


def provide_exports() -> Path:
    """Return a folder with every kind of export, and the photos and predictions for them."""
    return _provide_folder()


def _provide_folder(*options: str) -> Path:
    """Return the folder that `run_ultralytics.py` fills. It is built once for each version of that script."""
    key = hashlib.sha256(" ".join([REQUIREMENT, *options]).encode() + SCRIPT.read_bytes()).hexdigest()[:10]
    folder = CACHE.parent / "models" / f"ultralytics-{key}"
    if folder.exists():
        return folder
    python = provide_python()
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
        exports = Path(scratch, "exports")
        exports.mkdir()
        offline = build_offline_variables(Path(scratch))
        subprocess.run([python, "-P", SCRIPT, exports, *options], env=os.environ | offline, cwd=scratch, check=True)
        if not folder.exists():  # another test process may have been faster
            shutil.move(exports, folder)
    return folder
