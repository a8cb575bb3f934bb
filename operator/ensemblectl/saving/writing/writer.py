"""Writes the files of an observed ensemble into its draft folder.

A converted member equals its model only within its domain, and a sample never shows every record. So besides the
members and the functions, the folder gets each member's domain, and the original models for the calls beyond it. The
pickle of a `predict` and the files of a project hold those already.
"""

from __future__ import annotations

import shutil
import zipfile
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ensemble_runtime.checks.samples import Samples, write_samples
from ensemble_runtime.config import ModelFormat, Serving
from ensemble_runtime.config.explanation import find_obstacle
from ensemble_runtime.config.model_description import FeatureUse
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec
from ensemble_runtime.config.transforms.functions import FUNCTIONS_ROLE, ORIGINALS_ROLE, PROJECT_ROLE
from ensemble_runtime.data.tables.frames import has_pandas_values
from ensemble_runtime.programs.functions.layout import (
    CLASSES_KEY,
    EnsembleLayout,
    Form,
    Leaf,
    MemberLayout,
    OriginalLayout,
    Structure,
    Value,
)
from ensemble_runtime.programs.functions.pickled.archive import write_archive, write_entries
from ensemble_runtime.server.explanations.background import choose_background_rows, encode_background
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.formats.stored import StoredMember
from ensemblectl.saving.observing.cases import StoredCases
from ensemblectl.saving.observing.observation import Observation
from ensemblectl.saving.packing.captures import Captures
from ensemblectl.saving.packing.pickling import pickle_objects
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.reading.definition import Definition, LiveModel
from ensemblectl.saving.reading.project import ImportedProject
from ensemblectl.saving.reading.sample import encode_sample, take_sample
from ensemblectl.saving.tensors.rules import RuleSetup
from ensemblectl.saving.tensors.signature import SavedSignature
from ensemblectl.saving.writing.folder import (
    BACKGROUND,
    FUNCTIONS,
    MANIFEST,
    MEMBERS,
    ORIGINALS,
    PROJECT,
    PROJECT_ARCHIVE,
    SAMPLES,
)
from ensemblectl.saving.writing.manifest import build_spec, describe_file, format_manifest, hash_file
from ensemblectl.saving.writing.samples import build_samples
from ensemblectl.saving.writing.storing import convert_models, store_member
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.messages import format_names

_BODY_MARGIN = 4
"""The limit of a request is at least this multiple of the sample's largest."""


@dataclass(frozen=True)
class FolderWriter:
    """Writes the files of an ensemble into its draft folder."""

    observation: Observation
    signature: SavedSignature
    """That of the observation, or its form without a transform."""
    folder: Path
    name: str
    captures: Captures

    def write_members(self, progress: Progress, warnings: list[str]) -> list[StoredMember]:
        """Write the file of each member."""
        plain, rule = self.observation.plain, self.observation.rule
        outputs = self.signature.outputs if rule is None else rule.outputs
        models = plain.definition.models
        exports: dict[str, Any] = {}

        def store(index: int) -> StoredMember:
            progress.show(f"writing member {index + 1} of {len(models)}, '{models[index].name}'")
            return store_member(self.signature, outputs, index, self.folder / MEMBERS, plain, self.captures, exports)

        has_time_limit = plain.definition.project is not None
        stored = convert_models(models, store) if has_time_limit else list(map(store, range(len(models))))
        names_by_warning: dict[str, list[str]] = {}
        for model, member in zip(models, stored, strict=True):
            for warning in member.warnings:
                names_by_warning.setdefault(warning, []).append(model.name)
        if self.observation.gpu is None:  # otherwise the only member stands for the workers, and never computes
            warnings += [f"{format_names(names)}: {warning}" for warning, names in names_by_warning.items()]
        return stored

    def write_spec(
        self,
        members: Sequence[StoredMember],
        stored: StoredCases,
        explanation: dict[str, Any] | None,
        warnings: list[str],
    ) -> dict[str, Any]:
        """Write the functions, and return the manifest's spec without `verification`."""
        files = {FUNCTIONS_ROLE: self._write_functions(members, warnings)} if self.signature.has_transform else {}
        definition = self.observation.plain.definition
        if definition.project is not None:
            files |= _write_project_files(definition.project, self.folder)
        spec = build_spec(self.signature, self.observation.rule, members, files, self.folder)
        if not definition.allows_engines:
            spec["disableEngines"] = True
        if self.signature.has_transform:
            spec["transforms"][0]["options"] |= self._describe_program()
        originals = None
        if self._needs_originals(members):
            originals = _write_originals(self.folder, definition, spec["members"], self.captures.included, warnings)
        if originals is not None:
            spec["transforms"][0]["files"][ORIGINALS_ROLE] = originals
        if explanation is not None:
            spec["explanation"] = explanation
        sizes = [sum(values.nbytes for values in case.inputs.values()) // case.items for case in stored.cases]
        largest_mib = max(sizes) >> 20
        if _BODY_MARGIN * largest_mib > Serving().max_body_mib:
            spec["serving"] = {"maxBodyMib": _BODY_MARGIN * largest_mib}
        return spec

    def write_manifest(self, spec: dict[str, Any], stored: StoredCases) -> Samples:
        """Write the manifest and the samples file, and return the content of that."""
        # The digests are those of the manifest as every reader sees it.
        manifest = self.folder / MANIFEST
        manifest.write_text(format_manifest(self.name, spec), "utf-8")
        samples = build_samples(
            read_manifest(manifest).ensemble.spec, stored, self.observation.clock, self.observation.costs
        )
        verification = {"uri": f"file://./{SAMPLES}", "sha256": write_samples(self.folder / SAMPLES, samples)}
        manifest.write_text(format_manifest(self.name, spec | {"verification": verification}), "utf-8")
        return samples

    def _describe_program(self) -> dict[str, Any]:
        """Return the options of the transform that describe the code, and not its tensors."""
        observation = self.observation
        definition = observation.plain.definition
        app = None if definition.project is None else definition.project.app
        modules = {} if definition.predict is None else definition.predict.modules
        options = {
            "varyingResults": list(map(list, definition.varying)),
            "listRecords": observation.has_list_records,
            "sideEffects": observation.plain.is_sealed,
            "stateful": observation.is_stateful,
            "modules": [] if observation.gpu is not None else [module.member for module in modules.values()],
            "gpuTolerance": observation.gpu_tolerance,
            "gpu": observation.gpu and observation.gpu.model_dump(by_alias=True),
            "app": app and app.model_dump(by_alias=True, exclude_defaults=True),
        }
        return {name: value for name, value in options.items() if value}

    def _needs_originals(self, members: Sequence[StoredMember]) -> bool:
        """Return whether some call may fit no member. Otherwise the file would only double the folder's size."""
        definition = self.observation.plain.definition
        if definition.predict is not None or not self.signature.has_transform:  # the pickle of `predict` has them
            return False
        has_fixed_sizes = all(model.is_bare_estimator for model in definition.models)
        takes_any_rows = definition.combine is not None and not self.signature.is_batched and not has_fixed_sizes
        return takes_any_rows or any(map(_needs_original, self.signature.layout.members, members))

    def _write_functions(self, members: Sequence[StoredMember], warnings: list[str]) -> dict[str, Any]:
        definition = self.observation.plain.definition
        layout = self._add_digests(members)
        layout = layout.model_copy(update={"members": tuple(map(_add_domain, layout.members, members))})
        objects = {
            "preprocess": [each.function for each in definition.functions],
            definition.last_function: definition.combine,
            CLASSES_KEY: layout.output_classes,
        }
        needs_pandas = layout.takes_frames or any(function.selection for function in layout.functions)
        needs_pandas |= any(map(has_pandas_values, layout.record.columns))
        values = [function.arguments for function in layout.functions]
        if layout.takes_frames:  # its dtypes may need a package
            frame = Leaf(form=Form.FRAME, columns=layout.record.columns)
            values.append(Value(structure=Structure(kind="leaf"), leaves=(frame,)))
        if definition.keeps_types and any(member.call.is_torch for member in layout.members):
            values.append(Value(structure=Structure(kind="leaf"), leaves=(Leaf(form=Form.TORCH),)))
        models = definition.models if definition.predict is None else self._list_named_models()
        pickled = pickle_objects(
            "the functions",
            objects,
            values,
            captures=self.captures,
            members=models if definition.project is None else (),
            modules=() if definition.project is None else definition.project.modules,
            keeps_models=definition.predict is not None,
            needs_pandas=needs_pandas,
        )
        for name, size in pickled.large_objects.items():
            warnings.append(f"the functions capture `{name}` ({size / 2**20:,.0f} MiB), which each replica holds")
        write_archive(self.folder / FUNCTIONS, pickled.header, layout, pickled.content)
        return describe_file(self.folder / FUNCTIONS, self.folder, pickled.header.pins)

    def _list_named_models(self) -> list[LiveModel]:
        """Return the models of `predict` that its pickle holds under their names."""
        models = (*self.observation.modules, *self.observation.originals)
        return list({model.name: model for model in models}.values())

    def _add_digests(self, members: Sequence[StoredMember]) -> EnsembleLayout:
        """Return the layout, with which a server of `predict` notices that a member's file has been replaced."""
        layout = self.signature.layout
        if layout.predict is None:
            return layout
        digests = {}
        for member, stored in zip(layout.members, members, strict=True):
            digests[member.member] = hash_file(stored.path, self.folder, stored.source["format"])
        changes: dict[str, Any] = {"digests": digests}
        project = self.observation.plain.definition.project
        if project is not None:
            planned = {call.model for call in layout.predict.calls} & {
                model.name for model in self.observation.originals
            }
            changes["identities"] = {name: project.identities[name] for name in sorted(planned)}
        return layout.model_copy(update={"predict": layout.predict.model_copy(update=changes)})


def _add_domain(member: MemberLayout, stored: StoredMember) -> MemberLayout:
    """Return the layout with the ranges of its indices, and with the categories beyond which its library differs."""
    changes = {"index_ranges": stored.index_ranges, "known_categories": _list_xgboost_categories(member, stored)}
    return member.model_copy(update=changes)


def _needs_original(member: MemberLayout, stored: StoredMember) -> bool:
    """Return whether the file differs from its model beyond its domain. Any other runs in the model's own library."""
    has_sparse_rows = any(leaf.form is Form.SPARSE for leaf in member.arguments.leaves)
    is_export = stored.source["format"] == ModelFormat.ONNX
    return is_export or has_sparse_rows or bool(_list_xgboost_categories(member, stored))


def _list_xgboost_categories(member: MemberLayout, stored: StoredMember) -> dict[int, tuple[Any, ...]]:
    """A member takes an unknown category for a missing value, as LightGBM does. XGBoost does not."""
    has_xgboost = stored.source["format"] == ModelFormat.XGBOOST or "xgboost" in str(stored.source.get("trained_with"))
    if not has_xgboost or not stored.features:
        return {}
    features = {feature.name: feature for feature in stored.features}
    categories = {}
    for position, column in enumerate(member.arguments.leaves[0].columns):
        feature = features.get(str(column.name))
        if column.dtype == "category" and feature is not None and feature.use is FeatureUse.CODE:
            known = feature.categories or column.categories or ()
            categories[position] = tuple(known)
    return categories


def _write_project_files(project: ImportedProject, folder: Path) -> dict[str, Any]:
    """Return the entries of the transform's files by role. A large file is named after its digest, and stored once.

    Raises:
        SaveError: A file has changed since it was hashed.
    """
    (folder / PROJECT).mkdir(exist_ok=True)
    entries = {}
    for role, source in project.files.items():
        path = folder / PROJECT / (PROJECT_ARCHIVE if role == PROJECT_ROLE else project.digests[role])
        if not path.exists():
            shutil.copyfile(source, path)
        entries[role] = describe_file(path, folder)
        if role != PROJECT_ROLE and entries[role]["sha256"] != project.digests[role]:
            raise SaveError(f"{source} has changed during `save`; wait until it is written, and save again")
    return entries


def _pickle_originals(
    folder: Path, models: Sequence[LiveModel], digests: Mapping[str, dict[str, str]], captures: Captures
) -> None:
    """Write the file. `digests` are by the name of each model.

    Raises:
        SaveError: A model cannot be pickled.
    """
    with zipfile.ZipFile(folder / ORIGINALS, "w") as archive:
        for index, model in enumerate(models):
            objects = {"model": model.unwrapped}
            if model.preprocess is not None:
                objects["preprocess"] = model.preprocess
            pickled = pickle_objects(f"member '{model.name}'", objects, [], captures=captures)
            own_digests = digests.get(model.name, {})
            layout = OriginalLayout(name=model.name, digests=own_digests, widens_halves=model.widens_halves)
            write_entries(archive, f"{index}/", pickled.header, layout, pickled.content)


def _write_originals(
    folder: Path,
    definition: Definition,
    members: Sequence[Mapping[str, Any]],
    included: Collection[str],
    warnings: list[str],
) -> dict[str, Any] | None:
    """Return the entry of the file, or None. `members` are those of the manifest; see `Captures.included`.

    Its packages are not pinned, so that exported networks still serve from an image without their library.
    """
    digests = {}
    for model, member in zip(definition.models, members, strict=True):
        digests[model.name] = {member["name"]: member["model"]["sha256"]}
    captures = Captures(included)
    try:
        _pickle_originals(folder, definition.models, digests, captures)
    except SaveError as error:
        (folder / ORIGINALS).unlink()
        warnings.append(
            "a record whose rows do not fit the members' inputs will fail, and one beyond their domain may get "
            f"another result; the cause: {error}"
        )
        return None
    captures.check_credentials()
    return describe_file(folder / ORIGINALS, folder)


def write_background(
    data: Any, signature: SavedSignature, rule: RuleSetup | None, folder: Path, warnings: list[str]
) -> dict[str, Any]:
    """Write the background file, and return the manifest's field `explanation`.

    Raises:
        SaveError: The ensemble cannot be explained.
    """
    results = signature.results or map(ItemSpec.from_tensor, rule.outputs if rule else ())
    obstacle = find_obstacle(ItemSignature(tuple(signature.record), tuple(results)))
    if obstacle is not None:
        raise SaveError(f"explain: {obstacle}; remove the argument")
    # The sample that `save` runs prefers unusual records, and would distort the base value.
    rows = choose_background_rows(len(data))
    inputs = encode_sample(signature.layout.record, take_sample(data, rows))
    (folder / BACKGROUND).write_bytes(encode_background(signature.record, inputs))
    warnings.append(f"{BACKGROUND} holds {len(rows)} records of `data`; protect it accordingly")
    return {"background": describe_file(folder / BACKGROUND, folder)}
