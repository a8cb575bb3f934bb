"""The format of the folds, and the options of the feature generator's transform. The operator reads both."""

from __future__ import annotations

from pydantic import Field

from ensemble_runtime.config.base import Datatype, optional
from ensemble_runtime.config.formats import FormatInfo
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec, TransformOptions

# No suffixes: a fold is of no use without the feature generator and the other folds.
FOLD_FORMAT = FormatInfo(
    extra="autogluon",
    preload=(
        *("ensemble_runtime.integrations.autogluon.encoders", "ensemble_runtime.integrations.autogluon.predictors"),
        *("lightgbm", "xgboost", "catboost", "sklearn.tree", "ensemble_runtime.models.backends.onnx.model", "onnx"),
    ),
    may_contain_pickle=True,
    is_tabular=True,
)


class AutoGluonOptions(TransformOptions):
    """Turns the columns of a table into the features of the folds. `ensemblectl init` writes the file `generator`."""

    type_name = "AutoGluon"
    implementation = "ensemble_runtime.integrations.autogluon.transform:AutoGluonTransform"
    required_files = ("generator",)
    pickled_files = ("generator",)
    extra = "autogluon"
    preload = ("autogluon.features.generators", "ensemble_runtime.integrations.autogluon.transform")
    has_expensive_calls = True

    inputs: tuple[ItemSpec, ...] = Field(
        min_length=1, max_length=64, description="The inputs of a request, with `columns` and `columnTypes`."
    )
    predictor: str | None = optional(
        "The predictor's folder, relative to the file `generator`. Only `ensemblectl verify` reads it.", max_length=2048
    )
    model: str | None = optional("The model of the predictor with which `ensemblectl verify` compares.", max_length=256)

    def derive_signature(self, parts: ItemSignature) -> ItemSignature:
        """See `TransformOptions.derive_signature`."""
        is_matrix = len(parts.inputs) == 1 and len(parts.inputs[0].shape) == 1 and parts.inputs[0].fixed
        if not is_matrix or parts.inputs[0].datatype is not Datatype.FP64:
            raise ValueError("expected one FP64 input of shape [features] in `spec.inputs`, besides those with `stack`")
        for spec in self.inputs:
            columns = spec.columns or ()
            is_table = spec.shape == (len(columns),) and len(spec.column_types or ()) == len(columns)
            if not is_table or spec.media_types:
                raise ValueError(f"input '{spec.name}': expected `columns` and `columnTypes` that match its `shape`")
        return ItemSignature(self.inputs, parts.outputs)

    @property
    def is_batched(self) -> bool:
        """See `TransformOptions.is_batched`."""
        return True

    def keeps_outputs(self, parts: ItemSignature) -> bool:
        """See `TransformOptions.keeps_outputs`."""
        return True
