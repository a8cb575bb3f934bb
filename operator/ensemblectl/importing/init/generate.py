"""Generates a manifest: inspects model files, derives their names and URIs, and infers the ensemble's signature."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from urllib.parse import unquote, urlsplit

import yaml
from pydantic import TypeAdapter, ValidationError

from ensemble_operator.api.ensemble import InferenceEnsemble, ServiceName
from ensemble_operator.api.manifest import Manifest, load_manifest
from ensemble_runtime.config import MAX_MEMBERS, Member, ModelFormat, ModelSource, Truncation
from ensemble_runtime.config.combining.rules import DEFAULT_RULE, installed_rules, rule_traits
from ensemble_runtime.config.model_description import (
    DescriptionRequest,
    ResolvedModel,
    TokenizerInfo,
)
from ensemble_runtime.config.pins import Pins, restore_versions
from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemble_runtime.util.filesystems import is_bucket_uri
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.importing.describe.commands import DESCRIBE, RESOLVE
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.discovery import ModelFile, find_model_files, find_redirected_stdout, report_skipped
from ensemblectl.importing.init.evidence import Hints, InspectedModel, require_runnable
from ensemblectl.importing.init.importers.base import ImportedMembers
from ensemblectl.importing.init.importers.registry import reject_remote_ensemble
from ensemblectl.importing.init.imports import Imports, import_ensembles
from ensemblectl.importing.init.manifest import MemberEntry, render_manifest, render_spec
from ensemblectl.importing.init.preprocessing.image_graph import ImageGraph, graph_digest, write_graphs
from ensemblectl.importing.init.preprocessing.images import infer_image_signature
from ensemblectl.importing.init.preprocessing.photos import enable_reduced_decoding, shrinks_photos
from ensemblectl.importing.init.preprocessing.text import infer_text_signature, limit_texts
from ensemblectl.importing.init.signature import EnsembleSignature, infer_signature
from ensemblectl.importing.init.tasks import parse_task
from ensemblectl.importing.init.unused_objects import list_unused_objects
from ensemblectl.importing.init.uris import file_uri
from ensemblectl.running.local.models import fetch_digests
from ensemblectl.running.local.training.requirements import TrainedModel
from ensemblectl.running.local.training.selection import warn_about_models, warn_about_versions
from ensemblectl.util.choices import Normalization
from ensemblectl.util.integration_registry import load_hook
from ensemblectl.util.manifests.guesses import record_guesses
from ensemblectl.util.messages import detail, format_names, group_messages, note, progress, warn

_GENERIC_FOLDER = re.compile(
    r"(models?|weights|checkpoints?|ckpts?|exports?|exported|onnx|folds?|build|dist|out|outputs?|artifacts|tmp|src|data)"
)
"""Folder names that do not describe the models in them."""


def resolve_sources(files: Sequence[ModelFile]) -> tuple[list[ModelFile], Decisions]:
    """Replace each Triton or MLflow model, and each bucket, OCI or Hub URI with its files, and print its notes.

    Returns:
        The files, and what the resolution has guessed or left out.

    Raises:
        EnsembleError: A source is unreadable or invalid, or one that an argument names has no usable model.
    """
    sources = [file.source for file in files if file.source]
    records = dict(zip(sources, run_runtime_command(RESOLVE, None, "--", *sources) if sources else (), strict=True))
    found: list[ModelFile] = []
    decisions = Decisions()
    for file in files:
        if file.source is None:
            found.append(file)
            continue
        models = records[file.source]
        found += _list_source_files(file, models, earlier=found)
        for model in models:
            (decisions.guesses if model.file else decisions.omissions).extend(model.guesses)
    return found, decisions


def _list_source_files(
    argument: ModelFile, models: Sequence[ResolvedModel], earlier: Sequence[ModelFile]
) -> list[ModelFile]:
    """Return the files of one source, and print its notes. Folders and globs of a bucket may overlap."""
    source = str(argument.source)
    reject_remote_ensemble(source, [model.name for model in models if model.is_optional])
    earlier_uris = {file.uri for file in earlier}
    files = []
    for model in models:
        for line in model.notes:
            note(line)
        if model.file is None:
            if model.guesses and not argument.is_from_folder:
                raise ModelInvalidError(model.guesses[0])
        elif is_bucket_uri(source) and model.file in earlier_uris:
            note(f"skipped {model.name} (listed twice)")
        else:
            uri = model.file if "://" in model.file else None
            path = Path("/", model.name) if uri else Path(model.file)
            files.append(ModelFile(path, uri, argument.is_from_folder or model.is_optional, source, model))
    return files


def _naming_path(file: ModelFile) -> Path:
    """Return the path from which a member's name is derived. A Triton or MLflow model is named after its folder."""
    if file.uri or file.source is None or file.resolved is None:
        return file.path
    return Path(file.source).resolve().parent / file.resolved.name


def derive_member_names(files: Sequence[Path]) -> tuple[str, ...]:
    """Derive a unique short name for each file from its stem, adding folders or suffixes if stems collide."""
    steps = [(*path.absolute().parent.parts[1:], path.name.partition(".")[0] or path.stem) for path in files]
    parents = [each[:-1] for each in steps]
    if len(files) > 1 and len({each[-1] for each in steps}) == 1 and len(set(parents)) == len(files):
        while len({each[-1] for each in steps}) == 1:  # fold0/model.onnx, fold1/model.onnx: use the folders
            steps = [each[:-1] for each in steps]
    if len(files) == 1 and steps[0][-1].lower() == "model":  # the default name of most exporters
        steps = [_strip_generic_folders(steps[0])]
    stems = [each[-1] for each in steps]
    file_names = [path.name for path in files]
    with_folder = ["-".join(each[-2:]) for each in steps]
    with_folder_and_suffix = ["-".join((*each[-2:], path.suffix)) for each, path in zip(steps, files, strict=True)]
    for texts in (stems, file_names, with_folder, with_folder_and_suffix):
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


@dataclass(frozen=True)
class ImageInputOptions:
    """Options of an ensemble whose input is raw images."""

    size: int
    """Height and width; -1 accepts any size."""
    normalize: Normalization | None
    """Normalization for all models; by default each model's published one."""


def generate_manifest(
    arguments: Sequence[str],
    *,
    name: str | None,
    hints: Hints,
    shapes: Mapping[str, Sequence[int]],
    images: ImageInputOptions | None = None,
    text: bool = False,
    strict: bool = False,
    verify: Callable[[Manifest], None] = lambda manifest: None,
    can_reduce_decoding: Callable[[Manifest], bool] = lambda manifest: False,
    add_background: Callable[[str, InferenceEnsemble, Path], str] | None = None,
) -> str:
    """Return the text of a manifest for an ensemble of the given model files, and log every decision.

    Args:
        arguments: Files, folders, globs and URIs.
        name: The ensemble name; by default derived from the folder.
        hints: The rule, and the options that override the evidence in the models.
        shapes: Input shapes without the batch axis, for files that do not declare them.
        images: If given, the ensemble accepts raw images, and the preprocessing graphs are written next to the
            manifest.
        text: Whether the ensemble accepts text, which each model's own tokenizer encodes.
        strict: Whether a guess is an error.
        verify: Checks the manifest before it is returned, and may raise.
        can_reduce_decoding: Checks whether the members tolerate JPEGs that are decoded at a reduced size.
        add_background: Takes the text, the ensemble and its folder, and returns the text with explanations enabled.

    Raises:
        EnsembleError: A file is not a model, the models are incompatible, or `strict` forbids a guess.
    """
    if name is not None:
        _check_name(name)
    for task in hints.tasks.values():
        parse_task(task)  # fail before the models are loaded
    output = find_redirected_stdout()
    folder = output.parent if output else Path.cwd()
    options = _list_overriding_options(hints, shapes, images, text=text)

    with import_ensembles(arguments, folder, hints, options) as imports:
        if hints.model is not None and imports.ensemble is None:
            raise ManifestError("--model: applies to an AutoGluon predictor or an nnU-Net folder; remove it")
        if imports.sources:
            name = name or _name_imported_ensemble(imports.sources)
        if imports.ensemble is None:
            draft = _infer_manifest(imports, name, hints, shapes, images, text=text, folder=folder)
        else:
            draft = _Draft(render_spec(str(name), imports.ensemble.spec), imports.decisions)
        report_decisions(draft.decisions, strict=strict)
        loaded = load_manifest(draft.text, folder=str(folder), source="the manifest")  # the rule may not fit
        write_graphs(draft.graphs, folder)
        warn_about_versions(loaded.ensemble.spec)
        verify(loaded)
        manifest = draft.text if add_background is None else add_background(draft.text, loaded.ensemble, folder)
        if shrinks_photos(loaded.ensemble.spec) and can_reduce_decoding(loaded):
            manifest = enable_reduced_decoding(manifest, loaded.ensemble.spec)
    return record_guesses(manifest, group_messages(draft.decisions.guesses))


@dataclass(frozen=True)
class _Draft:
    """A manifest that has not been validated yet."""

    text: str
    decisions: Decisions
    graphs: Sequence[ImageGraph] = ()
    """The preprocessing graphs that it refers to, which are still to be written."""


def _list_overriding_options(
    hints: Hints, shapes: Mapping[str, Sequence[int]], images: ImageInputOptions | None, *, text: bool
) -> list[str]:
    """Return the options that the user has passed to override the evidence in the models."""
    is_passed = {
        "--rule": hints.rule != DEFAULT_RULE,
        "--task": bool(hints.tasks),
        "--classes": bool(hints.classes),
        "--columns": bool(hints.columns),
        "--model": hints.model is not None,
        "--shape": bool(shapes),
        "--image": images is not None,
        "--text": text,
    }
    return [option for option in is_passed if is_passed[option]]


def _name_imported_ensemble(sources: Sequence[Path]) -> str:
    """Derive the ensemble name from the imported folder, or from the folder of the imported files."""
    return derive_ensemble_name([path.resolve() / "model" if path.is_dir() else path for path in sources])


def _infer_manifest(
    imports: Imports,
    name: str | None,
    hints: Hints,
    shapes: Mapping[str, Sequence[int]],
    images: ImageInputOptions | None,
    *,
    text: bool,
    folder: Path,
) -> _Draft:
    """Inspect model files, and render the manifest that their evidence supports."""
    imported = imports.members or ImportedMembers(files=())
    hints = imported.hints or hints
    files, models, of_sources = _collect_models(imports, shapes, text, hints)
    versions = [
        restore_versions(model.signature.trained_with, imports.original_versions.get(file.path, ()))
        for file, model in zip(files, models, strict=True)
    ]
    # Another version can distort the sample outputs, and so cause the guesses and the errors below.
    warn_about_models([TrainedModel(model.name, pins) for model, pins in zip(models, versions, strict=True)])

    graphs: tuple[ImageGraph, ...] = ()
    truncations: list[Truncation] = []
    has_ultralytics_export = any(model.ultralytics for model in models)
    if has_ultralytics_export and not text and not shapes:
        signature, graphs = load_hook("signature", "Ultralytics")(models, hints, images)
    elif images:
        signature, graphs = infer_image_signature(models, images.size, images.normalize, hints)
    elif text:
        signature, truncations = limit_texts(infer_text_signature(models, shapes, hints), models)
    else:
        signature = infer_signature(models, hints)

    decisions = signature.decisions
    decisions.notes[:0] = imports.decisions.notes
    decisions.details[:0] = imports.decisions.details
    decisions.guesses += [*imports.decisions.guesses, *of_sources.guesses]
    decisions.omissions += of_sources.omissions
    _report_file_findings(files, models, hints, decisions, has_image_input=bool(images or graphs))

    members = _build_members(files, models, signature, graphs, truncations, folder, versions)
    name = name or derive_ensemble_name(list(map(_naming_path, files)))
    manifest = render_manifest(name, signature, members, hints.rule, _count_shared_architectures(models))
    if imported.edit_spec is not None:
        spec = yaml.safe_load(manifest)["spec"]
        imported.edit_spec(spec)
        manifest = render_spec(name, spec)
    return _Draft(manifest, decisions, graphs)


def report_decisions(decisions: Decisions, *, strict: bool) -> None:
    """Log the decisions, with equal ones grouped.

    Raises:
        ModelInvalidError: There is a guess or an omission, and `strict` forbids it.
    """
    guesses = group_messages(decisions.guesses)
    if strict and (guesses or decisions.omissions):
        lines = [f"--strict forbids this omission: {omission}" for omission in decisions.omissions]
        lines += [f"--strict forbids this guess: {guess}" for guess in guesses]
        raise ModelInvalidError("\n".join(lines))
    for line in decisions.details:
        detail(line)
    for line in decisions.notes:
        note(line)
    for omission in decisions.omissions:
        warn(omission)
    for guess in guesses:
        note(f"WARNING: this is a guess: {guess}")


def _collect_models(
    imports: Imports, shapes: Mapping[str, Sequence[int]], text: bool, hints: Hints
) -> tuple[list[ModelFile], list[InspectedModel], Decisions]:
    """Return the usable files, their named descriptions, and the decisions about their sources and folders."""
    files, skipped = find_model_files(imports.arguments)
    report_skipped(skipped)
    files, decisions = resolve_sources(files)
    if len(files) > MAX_MEMBERS:
        raise ManifestError(f"got {len(files)} files, expected at most {MAX_MEMBERS} members")
    inspected = list(_inspect_models(files, shapes, text, hints)) if files else []
    if not inspected:
        raise ModelInvalidError(
            "; ".join(["none of these files is a usable model", *decisions.omissions, *decisions.guesses])
        )
    members = [file for file, _ in inspected]
    unused = [file for file in files if file not in members]
    decisions.guesses += list_unused_objects([*map(ModelFile, imports.sources), *members], unused, skipped, hints)
    files = members
    names = derive_member_names(list(map(_naming_path, files)))
    models = [model.model_copy(update={"name": name}) for (_, model), name in zip(inspected, names, strict=True)]
    return files, models, decisions


def _build_members(
    files: Sequence[ModelFile],
    models: Sequence[InspectedModel],
    signature: EnsembleSignature,
    graphs: Sequence[ImageGraph],
    truncations: Sequence[Truncation],
    folder: Path,
    versions: Sequence[Pins],
) -> list[MemberEntry]:
    """Return the members of a manifest in `folder`. Either all have an image graph, or all a truncation, or none."""
    preprocessors = [(file_uri(folder / graph.file, folder), graph_digest(graph), ModelFormat.ONNX) for graph in graphs]
    if truncations:
        preprocessors = [_tokenizer_source(model.tokenizer, folder) for model in models if model.tokenizer]
    parts = zip_longest(models, files, signature.overrides, preprocessors, truncations)
    return [
        MemberEntry(
            model.name,
            file.uri or file_uri(file.path, folder),
            model.signature.format,
            model.sha256 or "",
            overrides,
            prepare,
            model.signature.class_name,
            model.signature.is_pickled,
            truncation,
            model.signature.modules,
            pins,
        )
        for (model, file, overrides, prepare, truncation), pins in zip(parts, versions, strict=True)
    ]


def _count_shared_architectures(models: Sequence[InspectedModel]) -> list[int]:
    """Return the size of each group of models that share an architecture, largest first."""
    architectures = Counter(model.architecture for model in models if model.architecture)
    return [count for _, count in architectures.most_common() if count > 1]


def _report_file_findings(
    files: Sequence[ModelFile],
    models: Sequence[InspectedModel],
    hints: Hints,
    decisions: Decisions,
    *,
    has_image_input: bool,
) -> None:
    """Add the notes and guesses that follow from the files' locations and the metadata beside them."""
    for model in models:
        _report_unread_files(model, hints, decisions)
    if not has_image_input and len({model.images for model in models if model.images}) > 1:
        decisions.add("the models expect different image preprocessing; pass --image any to apply each model's own")
    versions = _find_possible_versions([file.path for file in files if file.is_from_folder])
    if versions:
        listed = format_names(map(str, versions))
        decisions.add(f"{listed} are all members; if they are versions of one model, list the files", is_guess=True)


def _report_unread_files(model: InspectedModel, hints: Hints, decisions: Decisions) -> None:
    """Report the metadata that may exist beside a model. Without other evidence of its task, the rest is a guess."""
    if not model.unread:
        return
    cause = next(iter(model.unread.values()))
    message = (
        f"{model.name}: cannot read {', '.join(model.unread)} beside it ({cause}), so any settings there are ignored"
    )
    if model.task or model.classes or hints.tasks or hints.classes:
        decisions.add(message)
    else:
        decisions.add(f"{message}; make them readable, or confirm with --task and --classes", is_guess=True)


def _find_possible_versions(paths: Sequence[Path]) -> list[Path]:
    """Return files such as `net/1/model.onnx` and `net/2/model.onnx`, which is how model servers store versions."""
    pushed = [path for path in paths if re.fullmatch(r"[0-9a-f]{64}", path.parent.name)]
    if len(pushed) > 1:  # the destination of `push` keeps the models of every revision
        return pushed
    numbered = [path for path in paths if re.fullmatch(r"[1-9]\d*", path.parent.name) and path.stem == "model"]
    counts = Counter(path.parent.parent for path in numbered)
    return [path for path in numbered if counts[path.parent.parent] > 1 and not (path.parent.parent / "0").exists()]


def _tokenizer_source(tokenizer: TokenizerInfo, folder: Path) -> tuple[str, str, ModelFormat]:
    """Return the URI, digest and format of a tokenizer for a manifest in `folder`."""
    address = urlsplit(tokenizer.uri)
    location = file_uri(Path(unquote(address.path)), folder) if address.scheme == "file" else tokenizer.uri
    return location, tokenizer.sha256, ModelFormat.TOKENIZER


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
        raise ManifestError(
            f"--rule: {rule} needs a model of its own; run `init` without it, then add `rule` and `model`"
        )
    return rule


def _inspect_models(
    files: Sequence[ModelFile], shapes: Mapping[str, Sequence[int]], text: bool, hints: Hints
) -> Iterator[tuple[ModelFile, InspectedModel]]:
    """Yield each file with its description. Non-models found in a folder are reported and skipped."""
    remote = [
        Member(name=f"model-{i}", model=ModelSource(uri=file.uri, format=ModelFormat.ONNX))
        for i, file in enumerate(files)
        if file.uri
    ]
    digests = fetch_digests(remote)
    request = DescriptionRequest(
        files=tuple(file.uri or str(file.path) for file in files),
        digests={member.model.uri: digests[member.name] for member in remote},
        shapes={name: tuple(shape) for name, shape in shapes.items()},
        resolved={file.uri or str(file.path): file.resolved for file in files if file.resolved},
        tokenizers=text,
        allow_code=hints.allow_code,
        allow_pickle=hints.allow_pickle,
        table=tuple(hints.table.values()),
        row_shapes=dict(hints.row_shapes),
    )
    with progress() as bar:
        task = bar.add_task("inspecting", total=len(files), detail="")
        for file, described in zip(files, run_runtime_command(DESCRIBE, request), strict=True):
            bar.update(task, advance=1, detail=file.path.name)
            if described.refused is not None and file.is_from_folder:
                note(f"skipped {file.path} ({described.refused})")
                continue
            yield file, require_runnable(described)
