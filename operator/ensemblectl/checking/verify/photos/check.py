"""Compares members with the references that start from a photo's file, which also checks the preprocessing."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.config import Member, OutputKind
from ensemble_runtime.config.transforms.photo import Interpolation, PhotoOptions, find_photo_maps, set_reduced_decoding
from ensemble_runtime.config.transforms.spec import TransformSpec, derive_row_signature
from ensemblectl.checking.verify.commands import MemberCheck, PhotoFiles
from ensemblectl.checking.verify.evidence import accept_mismatch
from ensemblectl.checking.verify.members import ServedRows, check_members, serve_selected_rows
from ensemblectl.checking.verify.rows import RowSource
from ensemblectl.checking.verify.served_items import ServedItems
from ensemblectl.clients.gateway.inference import is_ragged
from ensemblectl.data.item_rows import split_items
from ensemblectl.running.local.private_server import OfflineServer
from ensemblectl.util.choices import DECLARED_GRAPH_SUFFIX

_PREPROCESSING = (["Photo"], ["Photo", "Letterbox"])
"""The transforms that do what the libraries do."""
_CLIENT_RESIZING = "--resize stretches the photos before the library's preprocessing; use `init --image any`"
_DECLARED = "the manifest declares another preprocessing than the model's files record"


@dataclass(frozen=True)
class PhotoChecker:
    """Returns a result for each member that has such a reference."""

    source: RowSource
    tolerance: float | None
    allow_pickle: bool

    def check_rows(self, served: ServedRows) -> list[MemberCheck]:
        """Check an ensemble without transforms, whose client has decoded the files."""
        # Its boxes refer to the model's input, and those of the libraries to the photo.
        has_boxes = any(output.kind is OutputKind.DETECTION for output in served.spec.outputs)
        if not served.rows.files or has_boxes:
            return []
        checks = self._check(served, ())
        if not self.source.options.resize:
            return checks
        return [_add_note(check, _CLIENT_RESIZING) if check.is_mismatch else check for check in checks]

    def check_items(self, served: ServedItems, row_server: OfflineServer, max_bytes: int) -> list[MemberCheck]:
        """Check an ensemble with transforms. Only `row_server`, which lacks them, returns each member's outputs."""
        # Reduced decoding has a check of its own, and no library flips photos by default.
        exact = set_reduced_decoding(served.spec.transforms or (), is_enabled=False)
        transforms = tuple(transform for transform in exact if transform.type != "Flips")
        if not served.rows.files or not _is_preprocessing(transforms):
            return []
        spec = served.spec.model_copy(update={"transforms": transforms})
        split = split_items(spec, served.rows.inputs, max_bytes=max_bytes)
        rows = replace(served.rows, inputs=split.inputs, indices=served.rows.indices[split.items], items=())
        return self._check(serve_selected_rows(row_server, rows), transforms)

    def _check(self, served: ServedRows, transforms: tuple[TransformSpec, ...]) -> list[MemberCheck]:
        if any(map(is_ragged, served.outputs.values())):
            return []
        photos = PhotoFiles(files=served.rows.files, transforms=transforms, allow_pickle=self.allow_pickle)
        checks = check_members(served, self.source, self.tolerance, photos)
        declaring = {member.name for member in served.spec.members if _declares_preprocessing(member, transforms)}
        return [accept_mismatch(check, _DECLARED) if check.member in declaring else check for check in checks]


def merge_checks(on_photos: Sequence[MemberCheck], on_rows: Sequence[MemberCheck]) -> list[MemberCheck]:
    """Return one result for each member: that for photos if it has one."""
    by_member = {check.member: check for check in (*on_rows, *on_photos)}
    return list(by_member.values())


def covers_transforms(spec: EnsembleSpec, checks: Sequence[MemberCheck]) -> bool:
    """Return whether the members' references include all that the transforms do. They do not resize masks."""
    if not _is_preprocessing(spec.transforms or ()) or not all(check.from_photos for check in checks):
        return False
    return not find_photo_maps(derive_row_signature(spec))


def _is_preprocessing(transforms: Sequence[TransformSpec]) -> bool:
    return [transform.type for transform in transforms] in _PREPROCESSING


def _add_note(check: MemberCheck, line: str) -> MemberCheck:
    return check.model_copy(update={"notes": (*check.notes, line)})


def _declares_preprocessing(member: Member, transforms: Sequence[TransformSpec]) -> bool:
    """Return whether a member has a setting that only the user can have chosen, since no library records it."""
    if member.prepare is not None and member.prepare.uri.endswith(DECLARED_GRAPH_SUFFIX):
        return True
    photo = transforms[0].parse_options() if transforms else None
    if not isinstance(photo, PhotoOptions):
        return False
    uses_opencv = any(resize.interpolation is Interpolation.OPENCV_LINEAR for resize in photo.resize)
    return uses_opencv or photo.channel_order == "BGR"
