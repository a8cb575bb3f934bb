"""Imports the folds of `lightgbm.cv`, as `CVBooster.save_model` writes them."""

from __future__ import annotations

import re
from pathlib import Path

from ensemblectl.importing.init.importers.base import ImportedMembers, Importer, ImportRequest
from ensemblectl.importing.init.importers.unpacking import read_start, unpack_file

_START = re.compile(rb'(\xef\xbb\xbf)?\s*\{\s*("best_iteration":\s*-?\d+,\s*)?"boosters":\s*\[\s*"tree\\')


def is_cv_booster(path: Path) -> bool:
    """Return whether a file holds the JSON of a `CVBooster`."""
    return _START.match(read_start(path)) is not None


def import_folds(request: ImportRequest) -> ImportedMembers:
    """Write each fold as a LightGBM model."""
    return ImportedMembers(unpack_file(request).files)


IMPORTER = Importer("the folds of lightgbm.cv", is_cv_booster, import_folds, options=None)
