"""`ensemblectl init`."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from urllib.parse import unquote, urlsplit

from pydantic import TypeAdapter, ValidationError

from ensemble_operator.api.ensemble import ServiceName
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.cli.agreement import InspectedModel, require_runnable
from ensemble_operator.cli.common_signature import infer_signature
from ensemble_operator.cli.fetching import fetch_digests
from ensemble_operator.cli.image_graph import (
    ImageGraph,
    graph_digest,
    infer_image_signature,
    is_image_graph,
    write_graphs,
)
from ensemble_operator.cli.manifest_text import MemberEntry, render_manifest
from ensemble_operator.cli.model_files import (
    derive_ensemble_name,
    derive_member_names,
    file_uri,
    find_model_files,
    manifest_folder,
    split_paths_and_uris,
)
from ensemble_operator.cli.normalization import Normalization
from ensemble_operator.cli.output import note, progress
from ensemble_operator.cli.text_input import infer_text_signature
from ensemble_operator.inventory.runtime_command import run_runtime_command
from ensemble_runtime.config import MAX_MEMBERS, Member, ModelFormat, ModelSource, Rule
from ensemble_runtime.config.model_description import DescribedModel, DescriptionRequest, TokenizerInfo
from ensemble_runtime.errors import ManifestError, ModelInvalidError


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
