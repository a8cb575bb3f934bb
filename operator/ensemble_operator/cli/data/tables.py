"""The names that `labels` imports from the shared table reader."""

from collections.abc import Sequence

from ensemble_operator.cli.client.server import TensorMetadata
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.util import columns
from ensemble_runtime.util.tables import MISSING_VALUES as MISSING_VALUES
from ensemble_runtime.util.tables import TextColumns


def text_columns_for(inputs: Sequence[TensorSpec], exclude: str | None = None) -> TextColumns:
    """See `columns.text_columns_for`."""
    return columns.text_columns_for([TensorMetadata(x.name, x.datatype, x.shape) for x in inputs], exclude)
