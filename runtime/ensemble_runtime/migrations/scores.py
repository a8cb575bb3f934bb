"""The scoring folders in which each Parquet part has the id types of its own input file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import IO

import pyarrow.parquet


def has_id_types(id_types: Mapping[str, object], part: IO[bytes]) -> bool:
    """Return whether a Parquet part has these Arrow types. A run that resumes scores any other part again."""
    if not id_types:
        return True
    schema = pyarrow.parquet.read_schema(part)
    return all(schema.field(name).type == id_type for name, id_type in id_types.items())
