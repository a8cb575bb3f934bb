"""`ensemblectl init`."""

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
from ensemble_runtime.config import MAX_MEMBERS, Member, ModelFormat, ModelSource, Rule
from ensemble_runtime.config.model_description import DescribedModel, DescriptionRequest, TokenizerInfo
from ensemble_runtime.errors import ManifestError, ModelInvalidError, ModelUnavailableError

# From what was typed on a command line to model files, and to what a manifest calls them.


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


@dataclass(frozen=True)
class ImageOptions:
    """What an ensemble takes that takes images as they are."""

    size: int
    """Height and width; -1: any."""
    normalize: Normalization | None
    """What all models were trained with; by default what the publisher of each tells."""


def write_manifest(
    typed: Sequence[str],
    *,
    name: str | None,
    rule: Rule,
    shapes: Mapping[str, Sequence[int]],
    images: ImageOptions | None = None,
    text: bool = False,
) -> None:
    """Print the manifest of the ensemble that some model files can be.

    Args:
        typed: Files, folders and globs, and addresses as in a manifest.
        name: Of the ensemble; by default its folder's.
        rule: How the members' predictions become one.
        shapes: Of inputs whose files do not tell them, without the batch axis.
        images: That the ensemble is to take, if it is to take any: then the graphs that prepare them for each model are
            written beside the manifest.
        text: Whether the ensemble is to take text, which each model's own tokenizer reads.

    Raises:
        EnsembleError: A file is no model, or the models cannot be one ensemble.
    """
    if name is not None:
        _check_name(name)
    paths, remote = split_paths_and_uris(typed)
    files, found = find_model_files(paths)
    files = (*(path for path in files if not is_image_graph(path)), *remote)
    if len(files) > MAX_MEMBERS:
        raise ManifestError(f"{len(files)} files, an ensemble has at most {MAX_MEMBERS} members")
    models = list(_inspect_models({path: remote.get(path, str(path)) for path in files}, found, shapes, text))
    if not models:
        raise ModelInvalidError("none of these files can be a member")
    folder, alike = manifest_folder(), [model for _, model, _ in models]
    if images is None and len({model.images for model in alike if model.images}) > 1:
        note("the models were trained with images that were prepared in different ways; --image any does it for each")
    graphs: tuple[ImageGraph, ...] = ()
    if images:
        agreement, graphs = infer_image_signature(alike, images.size, images.normalize)
    else:
        agreement = infer_text_signature(alike, shapes) if text else infer_signature(alike)
    prepared = [(file_uri(folder / graph.file, folder), graph_digest(graph), ModelFormat.ONNX) for graph in graphs]
    prepared += [_tokenizer_source(model.tokenizer, folder) for model in alike if text and model.tokenizer]
    names = derive_member_names([path for path, _, _ in models])
    members = [
        MemberEntry(
            member, remote.get(path) or file_uri(path, folder), model.signature.format, digest, overrides, prepare
        )
        for member, (path, model, digest), overrides, prepare in zip_longest(
            names, models, agreement.overrides, prepared
        )
    ]
    folds = _count_same_architecture([model.architecture for model in alike])
    written = render_manifest(
        name or derive_ensemble_name([path for path, _, _ in models]), agreement, members, rule, folds
    )
    # What the rule cannot do with these outputs is told.
    load_manifest(written, folder=str(folder), source="the manifest")
    write_graphs(graphs, folder)
    sys.stdout.write(written)


def _tokenizer_source(found: TokenizerInfo, folder: Path) -> tuple[str, str, ModelFormat]:
    """What a manifest of this folder says of a tokenizer."""
    address = urlsplit(found.uri)
    here = file_uri(Path(unquote(address.path)), folder) if address.scheme == "file" else found.uri
    return here, found.sha256, ModelFormat.TOKENIZER


def _count_same_architecture(architectures: Sequence[str | None]) -> list[int]:
    """How many members are folds of one model, for each model that there are folds of, most first."""
    return [count for _, count in Counter(filter(None, architectures)).most_common() if count > 1]


def _check_name(name: str) -> None:
    try:
        TypeAdapter(ServiceName).validate_python(name)
    except ValidationError as error:
        raise ManifestError(
            f"--name: got '{name}', expected lower-case letters, digits and '-', beginning with a letter, at most 63"
        ) from error


def parse_rule(text: str) -> Rule:
    """A combination rule by its name, in any case.

    Raises:
        ManifestError: There is none of this name, or it needs more than files.
    """
    rules = {rule.value.lower(): rule for rule in Rule if rule is not Rule.STACKING}
    if text.lower() == "stacking":
        raise ManifestError("--rule: Stacking needs a model of its own; write the manifest without, then add both")
    if text.lower() not in rules:
        raise ManifestError(f"--rule: got '{text}', expected one of {', '.join(rule.value for rule in rules.values())}")
    return rules[text.lower()]


def _inspect_models(
    files: Mapping[Path, str], found: frozenset[Path], shapes: Mapping[str, Sequence[int]], text: bool
) -> Iterator[tuple[Path, InspectedModel, str]]:
    """Each file with what is known of it, and its digest; what a folder has besides models is left out, and told."""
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
            if described.refused is not None and path in found:
                note(f"left out: {path}: {described.refused}")
                continue
            yield path, require_runnable(described), described.sha256 or ""
