"""Classifies the files and folders of a project by their names and sizes. Pure.

`.gitignore` decides nothing, because it usually lists the weights.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from enum import StrEnum
from fnmatch import fnmatchcase
from pathlib import PurePath

_MIB = 2**20
_LARGE_FILE_BYTES = 8 * _MIB
_LARGE_COLLECTION_BYTES = 16 * _MIB
_MIN_COLLECTION_FILES = 100
_MIN_INPUT_ARRAYS = 16
_PEER_SIZE_RATIO = 10
"""A file up to this multiple of an opened one with a like name is probably that of another region or language."""


class Reason(StrEnum):
    """Why something is left out, in the words of the report."""

    VERSION_CONTROL = "version control"
    ENVIRONMENT = "environments"
    CACHE = "caches"
    LOG = "logs"
    CREDENTIAL = "credentials"
    SECRET = "files with a secret that were never opened"  # noqa: S105 - it is a description
    DATA = "data that was never opened"
    UNUSED = "files that the code neither opens nor names"
    SAMPLE = "the sample"
    NOTEBOOK = "notebooks"
    SAVED = "saved ensembles"
    EXCLUDED = "by --exclude"
    UNREADABLE = "unreadable"


# fmt: off
_FOLDER_REASONS = {
    **dict.fromkeys((".git", ".hg", ".svn", ".bzr", ".dvc"), Reason.VERSION_CONTROL),
    **dict.fromkeys(("node_modules", "site-packages", ".tox", ".nox", ".direnv", ".pixi"), Reason.ENVIRONMENT),
    **dict.fromkeys((
        "__pycache__", ".cache", ".pytest_cache", ".mypy_cache", ".ruff_cache", ".hypothesis", ".ipynb_checkpoints",
        ".idea", ".vscode", ".locks",
    ), Reason.CACHE),
    **dict.fromkeys((".ssh", ".aws", ".azure", ".gnupg", ".kube", ".docker", ".kaggle", "gcloud"), Reason.CREDENTIAL),
}
_MARKER_REASONS = {"pyvenv.cfg": Reason.ENVIRONMENT, "conda-meta": Reason.ENVIRONMENT, ".generated.json": Reason.SAVED}
_CREDENTIAL_NAMES = (
    ".env", ".env.*", "*.env", ".envrc", ".netrc", "_netrc", ".pypirc", ".npmrc", ".pgpass", ".htpasswd",
    ".git-credentials", "*.pem", "*.key", "*.p12", "*.pfx", "*.jks", "*.keystore", "id_rsa*", "id_dsa*", "id_ecdsa*",
    "id_ed25519*", "kaggle.json", "kubeconfig*", "*service?account*.json", "client_secret*.json", "stored_tokens",
)
_CREDENTIAL_STEM = re.compile(r"\.?([\w-]+[_-])?(credentials?|secrets?|passwords?|api[_-]?keys?|token)")
_CREDENTIAL_SUFFIXES = ("", ".json", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".txt")
_LOG_NAMES = ("*.log", "*.log.*", "nohup.out", "slurm-*.out", "events.out.tfevents.*", "*.wandb")
_LOG_FOLDERS = frozenset(("log", "logs"))
_LOG_SUFFIXES = ("", ".txt", ".out", ".err", ".csv", ".jsonl", ".gz")
_DATA_SUFFIXES = frozenset((
    ".csv", ".tsv", ".parquet", ".pq", ".feather", ".arrow", ".avro", ".orc", ".jsonl", ".ndjson", ".xls", ".xlsx",
    ".tfrecord", ".tfrecords", ".mdb", ".jpg", ".jpeg", ".png", ".gif", ".bmp", ".tif", ".tiff", ".webp", ".dcm",
    ".nii", ".wav", ".flac", ".mp3", ".ogg", ".mp4", ".avi", ".mov", ".mkv", ".pdf",
))
_MODEL_SUFFIXES = frozenset((
    ".pt", ".pth", ".ckpt", ".safetensors", ".onnx", ".keras", ".joblib", ".cbm", ".ubj", ".model", ".pb", ".tflite",
    ".py", ".so",
))
_SERIALIZED_SUFFIXES = frozenset((".pkl", ".pickle", ".bin", ".npy", ".npz", ".h5", ".hdf5", ".skops", ".gguf"))
# fmt: on
_ARRAY_SUFFIXES = frozenset((".npy", ".npz"))
_DATA_WORD = re.compile(r"(?<![a-z])(data|datasets?|raw|train|training|inputs?)(?![a-z])")
_MODEL_WORD = re.compile(r"model|weight|checkpoint|ckpt|fold|embed|vocab|index")


def classify_folder(name: str, entries: Collection[str]) -> Reason | None:
    """Return why a folder with these entries is left out as a whole, or None."""
    if name.startswith(".save-"):
        return Reason.SAVED
    markers = [reason for marker, reason in _MARKER_REASONS.items() if marker in entries]
    return _FOLDER_REASONS.get(name) or next(iter(markers), None)


def is_credential(path: PurePath) -> bool:
    """Return whether the name of a file or of its folder suggests that it holds secrets."""
    name = path.name.lower()
    has_credential_stem = _CREDENTIAL_STEM.fullmatch(path.stem.lower()) and path.suffix.lower() in _CREDENTIAL_SUFFIXES
    is_vocabulary = re.search(r"(id|idx|index|to|2)[_-]?token", name) is not None
    is_in_credential_folder = any(_FOLDER_REASONS.get(part) is Reason.CREDENTIAL for part in path.parts)
    has_credential_name = any(fnmatchcase(name, pattern) for pattern in _CREDENTIAL_NAMES)
    return (bool(has_credential_stem) and not is_vocabulary) or is_in_credential_folder or has_credential_name


def is_log(path: PurePath) -> bool:
    """Return whether a file is a log. A folder of logs may hold checkpoints and their configuration too."""
    is_in_log_folder = not _LOG_FOLDERS.isdisjoint(path.parts[:-1]) and path.suffix in _LOG_SUFFIXES
    is_model = path.suffix in _MODEL_SUFFIXES or _MODEL_WORD.search(path.name.lower()) is not None
    has_log_name = any(fnmatchcase(path.name, pattern) for pattern in _LOG_NAMES) and path.suffix not in _MODEL_SUFFIXES
    return has_log_name or (is_in_log_folder and not is_model)


def classify_unopened_file(path: PurePath) -> Reason | None:
    """Return why a file that the sample has not opened is left out, whatever its size is. The path is relative."""
    if path.name == ".git":  # that of a submodule or a worktree
        return Reason.VERSION_CONTROL
    if path.name == ".DS_Store":
        return Reason.CACHE
    if is_credential(path):
        return Reason.CREDENTIAL
    if is_log(path):
        return Reason.LOG
    return Reason.NOTEBOOK if path.suffix == ".ipynb" else None


def _may_be_data(path: PurePath) -> bool:
    suffixes = {suffix.lower() for suffix in path.suffixes[-2:]}
    if suffixes & _MODEL_SUFFIXES:
        return False
    text = path.as_posix().lower()
    has_data_name = _DATA_WORD.search(text) is not None and _MODEL_WORD.search(text) is None
    return bool(suffixes & _DATA_SUFFIXES) or has_data_name


def may_be_model(path: PurePath) -> bool:
    """Return whether a file may hold a model, or a part of one, which a later record may load. The path is relative."""
    if path.suffix == ".py":
        return False
    is_serialized = path.suffix in _SERIALIZED_SUFFIXES and not _may_be_data(path)
    return is_serialized or path.suffix in _MODEL_SUFFIXES or _MODEL_WORD.search(path.as_posix().lower()) is not None


def select_input_arrays(
    paths: Collection[PurePath], opened: Collection[PurePath], sent: Collection[str]
) -> set[PurePath]:
    """Return the arrays that are probably inputs, and no part of a model. Paths are relative.

    Args:
        sent: The suffixes of the files that the sample's records name.
    """
    folders = defaultdict(list)
    for path in paths:
        if path.suffix in _ARRAY_SUFFIXES and not _MODEL_WORD.search(path.as_posix().lower()):
            folders[path.parent, path.suffix].append(path)
    selected = set()
    for (_, suffix), arrays in folders.items():
        is_collection = suffix in sent or len(arrays) >= _MIN_INPUT_ARRAYS
        if is_collection and set(arrays).isdisjoint(opened):
            selected.update(arrays)
    return selected


def select_peers(paths: Collection[PurePath], opened: Collection[PurePath]) -> set[PurePath]:
    """Return the files that resemble an opened one, as those of another region or language do. Paths are relative."""
    keys = set()
    for path in opened:
        is_script = path.suffix == ".py" and len(path.parts) == 1  # those beside it may train or deploy
        if not is_script:
            keys.update([*_list_peer_keys(path), (path.parent, path.stem)])
    return {path for path in paths if not keys.isdisjoint([*_list_peer_keys(path), (path.parent, path.stem)])}


def select_data_sets(sizes: Mapping[PurePath, int], opened: Collection[PurePath]) -> set[PurePath]:
    """Return the large files, and the large collections, that hold data and were never opened. Paths are relative."""
    peer_sizes: dict[object, int] = defaultdict(int)
    for path in opened:
        for key in _list_peer_keys(path):
            peer_sizes[key] = max(peer_sizes[key], sizes[path])

    selected = set()
    collections: dict[str, list[PurePath]] = defaultdict(list)
    for path, size in sizes.items():
        has_opened_peer = any(0 < size <= _PEER_SIZE_RATIO * peer_sizes.get(key, 0) for key in _list_peer_keys(path))
        if path in opened or has_opened_peer or not _may_be_data(path):
            continue
        if size >= _LARGE_FILE_BYTES:
            selected.add(path)
        else:
            collections[f"{path.parts[0]}/{path.suffix}"].append(path)
    for paths in collections.values():
        if len(paths) >= _MIN_COLLECTION_FILES and sum(sizes[path] for path in paths) >= _LARGE_COLLECTION_BYTES:
            selected.update(paths)
    return selected


def _list_peer_keys(path: PurePath) -> list[object]:
    return [path.name, (path.parent, path.suffix)]


def matches(path: PurePath, patterns: Sequence[str]) -> bool:
    """Return whether a pattern matches a relative path or one of its folders. One without a slash matches any name."""
    for pattern in patterns:
        candidates = [path.as_posix(), *(parent.as_posix() for parent in path.parents)]
        if "/" not in pattern:
            candidates += path.parts
        variants = {pattern, pattern.replace("**/", "")}
        if any(fnmatchcase(candidate, variant) for candidate in candidates for variant in variants):
            return True
    return False
