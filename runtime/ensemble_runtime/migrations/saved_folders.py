"""The files and manifests that `save` wrote in earlier releases."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Protocol, TypeVar

_File_co = TypeVar("_File_co", covariant=True)
_File = TypeVar("_File")
_Samples = TypeVar("_Samples")

_RESULTS_ROLE = "results"
_RESULTS_FILE = "results.npz"

OLD_FUNCTIONS_ROLES = (_RESULTS_ROLE,)
"""The files of the transform Functions that `save` no longer writes."""
OLD_SAMPLES_FIELDS = (("spec", "transforms", 0, "files", _RESULTS_ROLE),)
"""The fields of a manifest that have named the samples file."""


class _Transform(Protocol[_File_co]):
    @property
    def type(self) -> str: ...

    @property
    def files(self) -> Mapping[str, _File_co] | None: ...


def find_saved_samples(transforms: Sequence[_Transform[_File]] | None, verification: _Samples) -> _File | _Samples:
    """Return the field that names the requests of `save`. In release 0.6.0, it was the transform's file `results`."""
    if not transforms or transforms[0].type != "Functions":
        return verification
    files = transforms[0].files or {}
    return files.get(_RESULTS_ROLE, verification)


def list_old_entries(manifest: bytes) -> list[str]:
    """Return the files beside a manifest that an earlier `save` has written, and that have no successor."""
    return [_RESULTS_FILE] if f"./{_RESULTS_FILE}".encode() in manifest else []


def is_old_default(field: str | int, value: object, model_format: object) -> bool:
    """Return whether release 0.6.0, which did not record its output, has written a field that `save` now omits.

    Args:
        field: The field's own name.
        value: Its value in the manifest.
        model_format: That of the member which has the field, if a member has it.
    """
    if field == "deviceKinds":
        return model_format == "Python"
    return field == "publicExamples" and value is True


def drop_old_record_fields(record: Any) -> Any:
    """Return the layout of a record without the functions that release 0.9.0 gave only the keys of `data`."""
    if not isinstance(record, dict):
        return record
    return {name: value for name, value in record.items() if name != "exact_functions"}


def list_keys_with_nulls(records: Sequence[Mapping[Any, Any]]) -> set[Any]:
    """Return the keys that had a null in the sample, given the stored records with None for each null.

    Up to release 0.9.0, a layout also said NaN for a key that had no null, if the function raised on None. The stored
    records then include the probes for that, which are the first record with some nulls.
    """
    keys = set()
    for position, record in enumerate(records):
        is_probe = position > 0 and all(value in (None, records[0][key]) for key, value in record.items())
        if not is_probe:
            keys |= {key for key, value in record.items() if value is None}
    return keys


def list_header_modules(header: Mapping[str, Any], shared_packages: Collection[str]) -> list[str]:
    """Return the modules that an archive's objects refer to.

    Before release 0.8.0, a header named only distributions. Those among `shared_packages` then stand for the modules.
    """
    if "modules" in header:
        return list(map(str, header["modules"]))
    distributions = [str(pin).partition("==")[0] for pin in header["pins"]]
    packages = ["sklearn" if name == "scikit-learn" else name for name in distributions]
    return [package for package in packages if package in shared_packages]
