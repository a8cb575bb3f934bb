"""`ensemblectl init`: finds model files, derives their names and URIs, and prints a manifest."""

from __future__ import annotations

import os
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

from pydantic import TypeAdapter, ValidationError

from ensemble_operator.api.ensemble import ServiceName
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.cli.init.manifest import MemberEntry, render_manifest
from ensemble_operator.cli.init.preprocessing import (
    ImageGraph,
    graph_digest,
    infer_image_signature,
    infer_text_signature,
    is_image_graph,
    write_graphs,
)
from ensemble_operator.cli.init.signature import InspectedModel, infer_signature, require_runnable
from ensemble_operator.cli.local.models import fetch_digests
from ensemble_operator.cli.options import Normalization
from ensemble_operator.cli.output import note, progress
from ensemble_operator.inventory.runtime_command import run_runtime_command
from ensemble_runtime.config import MAX_MEMBERS, Member, ModelFormat, ModelSource
from ensemble_runtime.config.formats import model_suffixes
from ensemble_runtime.config.model_description import DescribedModel, DescriptionRequest, TokenizerInfo
from ensemble_runtime.config.rules import installed_rules, rule_traits
from ensemble_runtime.errors import ManifestError, ModelInvalidError, ModelUnavailableError

_WEIGHTS_ONLY_HINT = "weights without a graph; `ensemblectl export` makes a model of them"
_GENERIC_FOLDER = re.compile(
    r"(models?|weights|checkpoints?|ckpts?|exports?|exported|onnx|folds?|build|dist|out|outputs?|artifacts|tmp|src|data)"
)
"""Folder names that do not describe the models in them."""


def find_model_files(arguments: Iterable[Path]) -> tuple[tuple[Path, ...], frozenset[Path]]:
    """Expand paths into model files in natural order, and also return the subset that was found in folders.

    Args:
        arguments: Files, folders and globs. External weight files of a listed model are skipped.

    Raises:
        ModelUnavailableError: A path does not exist, or a folder contains no models.
    """
    named: dict[Path, None] = {}
    from_folders: dict[Path, None] = {}
    for path in arguments:
        if path.is_dir():
            from_folders |= dict.fromkeys(_models_in_folder(path))
        elif path.exists():
            named[path] = None
        else:
            matches = sorted(Path().glob(str(path)) if not path.is_absolute() else Path("/").glob(str(path)[1:]))
            if not matches:
                raise ModelUnavailableError(f"{path}: No such file or folder")
            named |= dict.fromkeys(match for match in matches if match.is_file())
    output = _redirected_stdout()
    files = [
        path for path in {**named, **from_folders} if not _is_external_data(path, named) and path.resolve() != output
    ]
    return tuple(sorted(files, key=_natural_key)), frozenset(from_folders.keys() - named.keys())


def split_paths_and_uris(arguments: Iterable[str]) -> tuple[tuple[Path, ...], Mapping[Path, str]]:
    """Split arguments into local paths and URIs; each URI is keyed by a pseudo-path for deriving names."""
    paths, uris = [], {}
    for text in arguments:
        address = urlsplit(text)
        if "://" in text:
            uris[Path("/", address.hostname or "", unquote(address.path).strip("/"))] = text
        else:
            paths.append(Path(text))
    return tuple(paths), uris


def _models_in_folder(folder: Path) -> Iterator[Path]:
    suffixes = model_suffixes()
    files = [path for path in folder.rglob("*") if path.suffix.lower() in suffixes and path.is_file()]
    if not files and any(folder.rglob("*.safetensors")):
        raise ModelUnavailableError(f"{folder}: {_WEIGHTS_ONLY_HINT}")
    if not files:
        raise ModelUnavailableError(f"{folder}: no model in it; expected files named {', '.join(suffixes)}")
    yield from (path for path in files if not any(part.startswith(".") for part in path.relative_to(folder).parts))


def _is_external_data(path: Path, named: Iterable[Path]) -> bool:
    """Return whether a file holds another file's weights, as ``x.onnx.data`` does for ``x.onnx``."""
    return any(path.parent == other.parent and re.match(rf"{re.escape(other.name)}[._]", path.name) for other in named)


def _natural_key(path: Path) -> list[tuple[int, str]]:
    """Return a sort key that puts fold2 before fold10."""
    return [(int(part), "") if part.isdigit() else (-1, part) for part in re.split(r"(\d+)", str(path)) if part]


def derive_member_names(files: Sequence[Path]) -> tuple[str, ...]:
    """Derive a unique short name for each file from its stem, adding folders or suffixes if stems collide."""
    steps = [(*path.absolute().parent.parts[1:], path.name.partition(".")[0] or path.stem) for path in files]
    parents = [each[:-1] for each in steps]
    if len(files) > 1 and len({each[-1] for each in steps}) == 1 and len(set(parents)) == len(files):
        while len({each[-1] for each in steps}) == 1:  # fold0/model.onnx, fold1/model.onnx: use the folders
            steps = [each[:-1] for each in steps]
    if len(files) == 1 and steps[0][-1].lower() == "model":  # the default name of most exporters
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
    """Remove trailing generic names, such as `models` or `onnx`, from a path."""
    end = next((i for i in range(len(steps), 0, -1) if not _GENERIC_FOLDER.fullmatch(steps[i - 1].lower())), len(steps))
    return steps[:end]


def derive_ensemble_name(files: Sequence[Path]) -> str:
    """Derive the ensemble name from the nearest common folder that has a non-generic name."""
    common = Path(os.path.commonpath([path.absolute().parent for path in files]))
    specific = (part for part in reversed(common.parts[1:]) if not _GENERIC_FOLDER.fullmatch(part.lower()))
    return re.sub(r"^[^a-z]+", "", _slug(next(specific, ""), "ensemble")) or "ensemble"


def _slug(text: str, fallback: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")[:63].strip("-") or fallback


def manifest_folder() -> Path:
    """Return the manifest's folder: that of the file that stdout is redirected to, or the working directory."""
    output = _redirected_stdout()
    return output.parent if output else Path.cwd()


def _redirected_stdout() -> Path | None:
    """Return the YAML file that stdout is redirected to, as in ``ensemblectl init models > x/ensemble.yaml``."""
    try:
        path = Path("/proc/self/fd/1").readlink()
    except OSError:
        return None
    return path if path.suffix in (".yaml", ".yml") and path.is_file() else None


def file_uri(file: Path, folder: Path) -> str:
    """Return the URI of a file for a manifest in `folder`; it is relative unless the file is far away."""
    relative = os.path.relpath(file.absolute(), folder)
    if relative.startswith("../../../"):
        return "file://" + quote(str(file.absolute()))
    return "file://" + quote(relative if relative.startswith("../") else f"./{relative}")


@dataclass(frozen=True)
class ImageOptions:
    """Options of an ensemble whose input is raw images."""

    size: int
    """Height and width; -1 accepts any size."""
    normalize: Normalization | None
    """Normalization for all models; by default each model's published one."""


def write_manifest(
    arguments: Sequence[str],
    *,
    name: str | None,
    rule: str,
    shapes: Mapping[str, Sequence[int]],
    images: ImageOptions | None = None,
    text: bool = False,
) -> None:
    """Print a manifest for an ensemble of the given model files.

    Args:
        arguments: Files, folders, globs and URIs.
        name: The ensemble name; by default derived from the folder.
        rule: The combination rule.
        shapes: Input shapes without the batch axis, for files that do not declare them.
        images: If given, the ensemble accepts raw images, and the preprocessing graphs are written next to the
            manifest.
        text: Whether the ensemble accepts text, which each model's own tokenizer encodes.

    Raises:
        EnsembleError: A file is not a model, or the models are incompatible.
    """
    if name is not None:
        _check_name(name)
    paths, remote = split_paths_and_uris(arguments)
    files, from_folders = find_model_files(paths)
    files = (*(path for path in files if not is_image_graph(path)), *remote)
    if len(files) > MAX_MEMBERS:
        raise ManifestError(f"{len(files)} files, an ensemble has at most {MAX_MEMBERS} members")
    models = list(_inspect_models({path: remote.get(path, str(path)) for path in files}, from_folders, shapes, text))
    if not models:
        raise ModelInvalidError("none of these files can be a member")
    folder, inspected = manifest_folder(), [model for _, model, _ in models]
    if images is None and len({model.images for model in inspected if model.images}) > 1:
        note("the models were trained with images that were prepared in different ways; --image any does it for each")
    graphs: tuple[ImageGraph, ...] = ()
    if images:
        signature, graphs = infer_image_signature(inspected, images.size, images.normalize)
    else:
        signature = infer_text_signature(inspected, shapes) if text else infer_signature(inspected)
    preprocessors = [(file_uri(folder / graph.file, folder), graph_digest(graph), ModelFormat.ONNX) for graph in graphs]
    preprocessors += [_tokenizer_source(model.tokenizer, folder) for model in inspected if text and model.tokenizer]
    names = derive_member_names([path for path, _, _ in models])
    members = [
        MemberEntry(
            member, remote.get(path) or file_uri(path, folder), model.signature.format, digest, overrides, prepare
        )
        for member, (path, model, digest), overrides, prepare in zip_longest(
            names, models, signature.overrides, preprocessors
        )
    ]
    folds = _count_same_architecture([model.architecture for model in inspected])
    manifest = render_manifest(
        name or derive_ensemble_name([path for path, _, _ in models]), signature, members, rule, folds
    )
    # Validation reports a rule that does not support these outputs.
    load_manifest(manifest, folder=str(folder), source="the manifest")
    write_graphs(graphs, folder)
    sys.stdout.write(manifest)


def _tokenizer_source(tokenizer: TokenizerInfo, folder: Path) -> tuple[str, str, ModelFormat]:
    """Return the URI, digest and format of a tokenizer for a manifest in `folder`."""
    address = urlsplit(tokenizer.uri)
    location = file_uri(Path(unquote(address.path)), folder) if address.scheme == "file" else tokenizer.uri
    return location, tokenizer.sha256, ModelFormat.TOKENIZER


def _count_same_architecture(architectures: Sequence[str | None]) -> list[int]:
    """Return the sizes of the groups of members that share an architecture, largest first."""
    return [count for _, count in Counter(filter(None, architectures)).most_common() if count > 1]


def _check_name(name: str) -> None:
    try:
        TypeAdapter(ServiceName).validate_python(name)
    except ValidationError as error:
        raise ManifestError(
            f"--name: got '{name}', expected lower-case letters, digits and '-', beginning with a letter, at most 63"
        ) from error


def parse_rule(text: str) -> str:
    """Look up a built-in or plug-in rule by its case-insensitive name.

    Raises:
        ManifestError: The rule is unknown, or needs a model of its own.
    """
    rule = next((name for name in installed_rules() if name.lower() == text.lower()), None)
    if rule is None:
        choices = ", ".join(name for name in installed_rules() if not rule_traits(name).needs_model)
        raise ManifestError(f"--rule: got '{text}', expected one of {choices}")
    if rule_traits(rule).needs_model:
        raise ManifestError(f"--rule: {rule} needs a model of its own; write the manifest without, then add both")
    return rule


def _inspect_models(
    files: Mapping[Path, str], from_folders: frozenset[Path], shapes: Mapping[str, Sequence[int]], text: bool
) -> Iterator[tuple[Path, InspectedModel, str]]:
    """Yield each file with its description and digest. Non-models found in a folder are reported and skipped."""
    remote = [
        Member(name=f"model-{i}", model=ModelSource(uri=file, format=ModelFormat.ONNX))
        for i, file in enumerate(files.values())
        if "://" in file
    ]
    digests = fetch_digests(remote) if remote else {}
    request = DescriptionRequest(
        files=tuple(files.values()),
        digests={member.model.uri: digests[member.name] for member in remote},
        shapes={name: tuple(shape) for name, shape in shapes.items()},
        tokenizers=text,
    )
    with progress() as bar:
        task = bar.add_task("looking", total=len(files), detail="")
        for path, record in zip(
            files, run_runtime_command("describe", document=request.model_dump(by_alias=True)), strict=True
        ):
            bar.update(task, advance=1, detail=path.name)
            described = DescribedModel.model_validate(record)
            if described.refused is not None and path in from_folders:
                note(f"left out: {path}: {described.refused}")
                continue
            yield path, require_runnable(described), described.sha256 or ""
