"""From what was typed on a command line to model files, and to what a manifest calls them."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

from ensemble_runtime.errors import ModelUnavailableError

_MODEL_SUFFIXES = (".onnx", ".pt2", ".pt", ".pth", ".ts", ".jit", ".torchscript")
"""Of the files of a folder, these may be models; a file that is named itself may be called anything."""

_WEIGHTS_ONLY_HINT = "weights without a graph; `ensemblectl export` makes a model of them"
_GENERIC_FOLDER = re.compile(
    r"(models?|weights|checkpoints?|ckpts?|exports?|exported|onnx|folds?|build|dist|out|outputs?|artifacts|tmp|src|data)"
)
"""Folders that say nothing of what their models are for."""


def find_model_files(typed: Iterable[Path]) -> tuple[tuple[Path, ...], frozenset[Path]]:
    """The files that are meant, in the order in which a person counts them, and those of them that folders gave.

    Args:
        typed: Files, folders and globs; a file beside which it keeps its weights brings those with it.

    Raises:
        ModelUnavailableError: One is not there, or a folder has no models.
    """
    named: dict[Path, None] = {}
    found: dict[Path, None] = {}
    for path in typed:
        if path.is_dir():
            found |= dict.fromkeys(_models_in_folder(path))
        elif path.exists():
            named[path] = None
        else:
            matches = sorted(Path().glob(str(path)) if not path.is_absolute() else Path("/").glob(str(path)[1:]))
            if not matches:
                raise ModelUnavailableError(f"{path}: No such file or folder")
            named |= dict.fromkeys(match for match in matches if match.is_file())
    output = _redirected_stdout()
    every = [path for path in {**named, **found} if not _is_external_data(path, named) and path.resolve() != output]
    return tuple(sorted(every, key=_natural_key)), frozenset(found.keys() - named.keys())


def split_paths_and_uris(typed: Iterable[str]) -> tuple[tuple[Path, ...], Mapping[Path, str]]:
    """The paths among what was typed, and the addresses; these by a path that tells as much of the model as they do."""
    paths, found = [], {}
    for text in typed:
        address = urlsplit(text)
        if "://" in text:
            found[Path("/", address.hostname or "", unquote(address.path).strip("/"))] = text
        else:
            paths.append(Path(text))
    return tuple(paths), found


def _models_in_folder(folder: Path) -> Iterator[Path]:
    files = [path for path in folder.rglob("*") if path.suffix.lower() in _MODEL_SUFFIXES and path.is_file()]
    if not files and any(folder.rglob("*.safetensors")):
        raise ModelUnavailableError(f"{folder}: {_WEIGHTS_ONLY_HINT}")
    if not files:
        raise ModelUnavailableError(f"{folder}: no model in it; expected files named {', '.join(_MODEL_SUFFIXES)}")
    yield from (path for path in files if not any(part.startswith(".") for part in path.relative_to(folder).parts))


def _is_external_data(path: Path, named: Iterable[Path]) -> bool:
    """Whether a file is what another one keeps its weights in, e.g. ``x.onnx.data`` beside ``x.onnx``."""
    return any(path.parent == other.parent and re.match(rf"{re.escape(other.name)}[._]", path.name) for other in named)


def _natural_key(path: Path) -> list[tuple[int, str]]:
    """Sorts fold2 before fold10."""
    return [(int(part), "") if part.isdigit() else (-1, part) for part in re.split(r"(\d+)", str(path)) if part]


def derive_member_names(files: Sequence[Path]) -> tuple[str, ...]:
    """A short name for each file: its own, or what tells it from the others where some are called alike."""
    steps = [(*path.absolute().parent.parts[1:], path.name.partition(".")[0] or path.stem) for path in files]
    parents = [each[:-1] for each in steps]
    if len(files) > 1 and len({each[-1] for each in steps}) == 1 and len(set(parents)) == len(files):
        while len({each[-1] for each in steps}) == 1:  # fold0/model.onnx, fold1/model.onnx: their folders
            steps = [each[:-1] for each in steps]
    if len(files) == 1 and steps[0][-1].lower() == "model":  # as exporters call them all
        steps = [_strip_generic_folders(steps[0])]
    candidates = (
        [each[-1] for each in steps],
        [path.name for path in files],
        ["-".join(each[-2:]) for each in steps],
        ["-".join((*each[-2:], path.suffix)) for each, path in zip(steps, files, strict=True)],
    )
    for texts in candidates:
        names = tuple(_slug(text, "member") for text in texts)
        if len(set(names)) == len(names):
            return names
    return tuple(f"{name[:58]}-{i}" for i, name in enumerate(names))


def _strip_generic_folders(steps: tuple[str, ...]) -> tuple[str, ...]:
    """A path up to the last name in it that says something of the model."""
    end = next((i for i in range(len(steps), 0, -1) if not _GENERIC_FOLDER.fullmatch(steps[i - 1].lower())), len(steps))
    return steps[:end]


def derive_ensemble_name(files: Sequence[Path]) -> str:
    """What the ensemble is for, told from the nearest folder around its files that has a name of its own."""
    around = Path(os.path.commonpath([path.absolute().parent for path in files]))
    telling = (part for part in reversed(around.parts[1:]) if not _GENERIC_FOLDER.fullmatch(part.lower()))
    return re.sub(r"^[^a-z]+", "", _slug(next(telling, ""), "ensemble")) or "ensemble"


def _slug(text: str, fallback: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")[:63].strip("-") or fallback


def manifest_folder() -> Path:
    """Where the manifest will lie: where standard output is being written to, or else here."""
    output = _redirected_stdout()
    return output.parent if output else Path.cwd()


def _redirected_stdout() -> Path | None:
    """The manifest that standard output goes to, as in ``ensemblectl init models > somewhere/ensemble.yaml``."""
    try:
        path = Path("/proc/self/fd/1").readlink()
    except OSError:
        return None
    return path if path.suffix in (".yaml", ".yml") and path.is_file() else None


def file_uri(file: Path, folder: Path) -> str:
    """The address of a file as a person writes it in a manifest of this folder."""
    relative = os.path.relpath(file.absolute(), folder)
    if relative.startswith("../../../"):
        return "file://" + quote(str(file.absolute()))
    return "file://" + quote(relative if relative.startswith("../") else f"./{relative}")
