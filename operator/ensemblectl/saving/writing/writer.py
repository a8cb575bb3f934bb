"""Writes the files of an observed ensemble."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ensemble_runtime.checks.samples import Samples, write_samples
from ensemble_runtime.config import Serving
from ensemble_runtime.config.transforms.functions import FUNCTIONS_ROLE, ORIGINALS_ROLE
from ensemble_runtime.data.tables.frames import has_pandas_values
from ensemble_runtime.programs.functions.layout import CLASSES_KEY, EnsembleLayout, Form, Leaf, Structure, Value
from ensemble_runtime.programs.functions.pickled.archive import write_archive
from ensemblectl.saving.formats.domains import add_domain, needs_original
from ensemblectl.saving.formats.stored import StoredMember
from ensemblectl.saving.observing.cases import StoredCases
from ensemblectl.saving.observing.observation import Observation
from ensemblectl.saving.packing.capture.findings import Captures
from ensemblectl.saving.packing.pickling import pickle_objects
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.tensors.signature import Signature
from ensemblectl.saving.writing.conversion import convert_models
from ensemblectl.saving.writing.folder import FUNCTIONS, MANIFEST, MEMBERS, SAMPLES
from ensemblectl.saving.writing.manifest import build_spec, describe_file, format_manifest, hash_file
from ensemblectl.saving.writing.originals import write_originals
from ensemblectl.saving.writing.project_files import write_project_files
from ensemblectl.saving.writing.samples import build_samples
from ensemblectl.saving.writing.storing import store_member
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.messages import format_names

_BODY_MARGIN = 4
"""The limit of a request is at least this multiple of the sample's largest."""


@dataclass(frozen=True)
class FolderWriter:
    """Writes the files of an ensemble into its draft folder."""

    observation: Observation
    signature: Signature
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
            files |= write_project_files(definition.project, self.folder)
        spec = build_spec(self.signature, self.observation.rule, members, files, self.folder)
        if not definition.allows_engines:
            spec["disableEngines"] = True
        if self.signature.has_transform:
            spec["transforms"][0]["options"] |= self._describe_program()
        originals = None
        if self._needs_originals(members):
            originals = write_originals(self.folder, definition, spec["members"], self.captures.included, warnings)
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
        options = {
            "varyingResults": list(map(list, definition.varying)),
            "listRecords": observation.has_list_records,
            "sideEffects": observation.plain.is_sealed,
            "stateful": observation.is_stateful,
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
        return takes_any_rows or any(map(needs_original, self.signature.layout.members, members))

    def _write_functions(self, members: Sequence[StoredMember], warnings: list[str]) -> dict[str, Any]:
        definition = self.observation.plain.definition
        layout = self._add_digests(members)
        layout = layout.model_copy(update={"members": tuple(map(add_domain, layout.members, members))})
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
        models = definition.models if definition.predict is None else self.observation.originals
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
            planned = {call.model for call in layout.predict.calls} if self.observation.originals else ()
            changes["identities"] = {name: project.identities[name] for name in sorted(planned)}
        return layout.model_copy(update={"predict": layout.predict.model_copy(update=changes)})
