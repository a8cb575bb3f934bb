"""The file that describes an exported nnU-Net model."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from pydantic import Field, ValidationError

from ensemble_runtime.config.base import Schema, format_path
from ensemble_runtime.errors import ModelInvalidError, ModelUnavailableError
from ensemble_runtime.integrations.nnunet.formats import FORMATS, READER_ENDINGS

MODEL_FILE = "nnunet.json"
PATCH = "patch"
LOGITS = "logits"
MASK = "mask"
PROBABILITIES = "probabilities"
UNCERTAINTY = "uncertainty"
FILE_ENDINGS = tuple(FORMATS)

_MAX_FILE_BYTES = 2**24
_RESAMPLERS = ("resample_data_or_seg_to_shape", "resample_torch_fornnunet", "no_resampling_hack")
_SUPPORTED = {
    "image_reader_writer": tuple(READER_ENDINGS),
    "label_manager": ("LabelManager",),
    "preprocessor_name": ("DefaultPreprocessor",),
    "resampling_fn_data": _RESAMPLERS,
    "resampling_fn_seg": _RESAMPLERS,
    "resampling_fn_probabilities": _RESAMPLERS,
    "normalization_schemes": (
        "ZScoreNormalization",
        "CTNormalization",
        "NoNormalization",
        "RescaleTo01Normalization",
        "RGBTo01Normalization",
    ),
}
"""nnU-Net calls whatever its modules have under the names in the plans, so only known names may reach it."""


class NnUNetModel(Schema):
    """Everything of a result folder but the networks. It is plain data, and loading it runs no code."""

    plans: dict[str, Any] = Field(description="The content of plans.json.")
    dataset: dict[str, Any] = Field(description="The content of dataset.json.")
    configuration: str
    largest_components: tuple[tuple[int, ...], ...] = Field(
        (), description="Postprocessing: in each step, only the largest component of these labels' union is kept."
    )
    folder: str = Field("", description="The result folder, relative to this file. Only `verify` reads it.")
    checkpoint: str = Field("checkpoint_final.pth", description="The name of the folds' checkpoints.")
    postprocessing: str | None = Field(None, description="The postprocessing file, relative to the result folder.")

    @property
    def file_ending(self) -> str:
        """The ending of the data set's images and masks."""
        return str(self.dataset["file_ending"])

    @property
    def reader(self) -> str:
        """The name of nnU-Net's class that reads the images and writes the masks."""
        return str(self.plans["image_reader_writer"])

    @property
    def channel_names(self) -> list[str]:
        """The name of each channel, in order."""
        names = self.dataset.get("modality") or self.dataset["channel_names"]
        return [str(names[index]) for index in sorted(names, key=int)]

    @property
    def has_regions(self) -> bool:
        """Whether the networks predict overlapping regions with a sigmoid each, and not labels with a softmax."""
        return any(isinstance(label, list) and len(label) > 1 for label in self.dataset["labels"].values())

    def resolve_configuration(self) -> dict[str, Any]:
        """Return the configuration's settings, with those that it inherits."""
        remaining = dict(self.plans["configurations"])
        settings: dict[str, Any] = {}
        name = self.configuration
        while name is not None:
            own = remaining.pop(name)  # a cycle ends in a KeyError
            settings = own | settings
            name = own.get("inherits_from")
        return settings

    def require_supported(self) -> None:
        """Raise `ModelInvalidError` with the name of the first feature that cannot be served."""
        try:
            previous_stage = self.resolve_configuration().get("previous_stage")
            names = list(self._list_named_code())
            channels = self.channel_names
            file_ending = self.file_ending
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise ModelInvalidError(
                f"plans.json or dataset.json lacks {error}, or has an invalid value; expected the files of nnU-Net v2"
            ) from error
        if previous_stage is not None:
            raise ModelInvalidError(
                f"configuration {self.configuration} is not supported, because it needs the masks of "
                f"{previous_stage}; use 3d_fullres, 3d_lowres or 2d"
            )
        if not channels:
            raise ModelInvalidError("channel_names: got none in dataset.json, expected at least one")
        for field, name in names:
            if name not in _SUPPORTED[field]:
                raise ModelInvalidError(f"{field}: {name} is not supported; expected {' or '.join(_SUPPORTED[field])}")
        self.require_readable("file_ending", file_ending)

    def require_readable(self, field: str, file_ending: str) -> None:
        """Raise `ModelInvalidError` unless the model's reader has this single-file format."""
        endings = READER_ENDINGS[self.reader]
        if file_ending not in endings:
            raise ModelInvalidError(
                f"{field}: {file_ending} is not supported with {self.reader}; expected {' or '.join(endings)}"
            )

    def _list_named_code(self) -> Iterator[tuple[str, str]]:
        """Yield each field that selects a class or a function of nnU-Net, with its value."""
        settings = self.resolve_configuration()
        yield "image_reader_writer", self.plans["image_reader_writer"]
        yield "label_manager", self.plans.get("label_manager", "LabelManager")
        for field in ("preprocessor_name", "resampling_fn_data", "resampling_fn_seg", "resampling_fn_probabilities"):
            yield field, settings[field]
        for scheme in settings["normalization_schemes"]:
            yield "normalization_schemes", scheme


def read_model(path: Path) -> NnUNetModel:
    """Read the file that `init` wrote for a result folder.

    Raises:
        ModelUnavailableError: The file cannot be read.
        ModelInvalidError: It is not such a file, or describes a model that cannot be served.
    """
    try:
        with path.open("rb") as file:
            model = NnUNetModel.model_validate_json(file.read(_MAX_FILE_BYTES))
    except OSError as error:
        raise ModelUnavailableError(f"{path}: {error.strerror}") from error
    except ValidationError as error:
        first = error.errors()[0]
        raise ModelInvalidError(
            f"{path}: {format_path(first['loc']) or 'document'}: {first['msg']}; expected the {MODEL_FILE} that "
            "`ensemblectl init` writes"
        ) from error
    model.require_supported()
    return model


def name_image_inputs(channels: int) -> list[str]:
    """Return the request's inputs: one file for each channel, numbered like nnU-Net's file names."""
    if channels == 1:
        return ["image"]
    return [f"image_{channel:04}" for channel in range(channels)]


def name_member(fold: str) -> str:
    """Return the member's name for a fold, which is a number or `all`."""
    return f"fold-{fold}"
