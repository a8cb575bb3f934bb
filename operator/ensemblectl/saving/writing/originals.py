"""Writes the models as they are, for the calls that will not fit their members; see `functions.separate.originals`."""

from __future__ import annotations

import zipfile
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from ensemble_runtime.programs.functions.layout import OriginalLayout
from ensemble_runtime.programs.functions.pickled.archive import write_entries
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.packing.capture.findings import Captures
from ensemblectl.saving.packing.pickling import pickle_objects
from ensemblectl.saving.reading.definition import Definition, Model
from ensemblectl.saving.writing.folder import ORIGINALS
from ensemblectl.saving.writing.manifest import describe_file


def _write_originals(
    folder: Path, models: Sequence[Model], digests: Mapping[str, dict[str, str]], captures: Captures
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


def write_originals(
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
        _write_originals(folder, definition.models, digests, captures)
    except SaveError as error:
        (folder / ORIGINALS).unlink()
        warnings.append(
            "a record whose rows do not fit the members' inputs will fail, and one beyond their domain may get "
            f"another result; the cause: {error}"
        )
        return None
    captures.check_credentials()
    return describe_file(folder / ORIGINALS, folder)
