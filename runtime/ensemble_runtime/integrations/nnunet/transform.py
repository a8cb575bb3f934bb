"""Turns a scan into the input of nnU-Net's networks, and their logits into a mask.

nnU-Net's own code reads, crops, normalizes, resamples and writes. It works on files, so they pass through a temporary
folder.
"""

from __future__ import annotations

import io
import math
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import torch
from nnunetv2.inference.export_prediction import convert_predicted_logits_to_segmentation_with_correct_shape
from nnunetv2.postprocessing.remove_connected_components import remove_all_but_largest_component_from_segmentation
from nnunetv2.preprocessing.resampling.default_resampling import compute_new_shape
from nnunetv2.utilities.plans_handling.plans_handler import PlansManager
from scipy.special import entr

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.integrations.nnunet.nifti import (
    InvalidNiftiError,
    check_nifti,
    format_size,
    has_finite_voxels,
    is_compressed,
)
from ensemble_runtime.integrations.nnunet.options import PLANS, NnUNetOptions
from ensemble_runtime.integrations.nnunet.schema import MASK, PROBABILITIES, UNCERTAINTY, read_model
from ensemble_runtime.transforms.base import (
    Array,
    InvalidItemError,
    PostprocessedPart,
    Split,
    Tensors,
    Transform,
    TransformContext,
    TransformError,
)

Properties = dict[str, Any]
"""nnU-Net's record of a scan: its geometry, and how it was cropped and resampled."""

_MAX_FP16 = float(np.finfo(np.float16).max)


class NnUNet(Transform[NnUNetOptions]):
    """An item has one NIfTI file for each channel. Its only part is the preprocessed volume."""

    def __init__(self, options: NnUNetOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        torch.set_num_threads(context.threads)
        self._model = read_model(context.files[PLANS])
        self._plans = PlansManager(self._model.plans)
        self._configuration = self._plans.get_configuration(self._model.configuration)
        self._labels = self._plans.get_label_manager(self._model.dataset)
        self._preprocessor = self._configuration.preprocessor_class(verbose=False)
        self._reader = self._plans.image_reader_writer_class()

        (self._volume,) = context.parts.inputs
        (self._logits,) = context.parts.outputs
        found = (self._volume.shape[0], self._logits.shape[0])
        expected = (len(self._model.channel_names), self._labels.num_segmentation_heads)
        if found != expected:
            raise ModelInvalidError(
                f"the members have {found[0]} input and {found[1]} output channels, but the plans are for "
                f"{expected[0]} and {expected[1]}; use the files of one result folder"
            )

    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        """See `Transform.split`."""
        self._check_files(item)
        voxels, properties = self._read_files(item)
        self._check_voxels(voxels, properties)
        volume, _, properties = self._preprocessor.run_case_npy(
            voxels, None, properties, self._plans, self._configuration, self._model.dataset
        )
        part = {self._volume.name: np.asarray(volume, np.float32)}
        return PostprocessedPart(part, lambda outputs: self.export(outputs, properties, wanted))

    def _check_files(self, item: Tensors) -> None:
        sizes = {}
        for spec in self.context.items.inputs:
            content = item[spec.name].tobytes()
            try:
                header = check_nifti(content, self.options.max_voxels)
            except InvalidNiftiError as error:
                raise InvalidItemError(f"{spec.name}: {error}") from error
            # SimpleITK reads such voxels as 0, which is water in a CT scan, and the mask would look plausible.
            if not has_finite_voxels(content, header):
                raise InvalidItemError(
                    f"{spec.name}: got NaN or infinite voxels, expected finite ones; replace them, for example with "
                    "the intensity of the background"
                )
            sizes[spec.name] = header.size
        if len(set(sizes.values())) > 1:
            listed = ", ".join(f"{format_size(size)} in {name}" for name, size in sizes.items())
            raise InvalidItemError(f"got {listed}, expected one size; resample the channels to one grid")

    def _read_files(self, item: Tensors) -> tuple[Array, Properties]:
        """Return the voxels in the shape (channels, z, y, x)."""
        with tempfile.TemporaryDirectory(prefix="scan-") as folder:
            paths = []
            for spec in self.context.items.inputs:
                content = item[spec.name]
                ending = ".nii.gz" if is_compressed(content[:2].tobytes()) else ".nii"
                path = Path(folder, spec.name + ending)
                path.write_bytes(content.data)
                paths.append(str(path))
            try:
                voxels, properties = self._reader.read_images(paths)
            except MemoryError:
                raise
            except Exception as error:  # the readers raise arbitrary exceptions
                # For channels that differ, nnU-Net raises an error without a message.
                cause = str(error).strip().rpartition("\n")[2] or "the channels differ in spacing or orientation"
                raise InvalidItemError(f"nnU-Net cannot read the scan: {cause.replace(folder, '')[:300]}") from error
        return voxels, properties

    def _check_voxels(self, voxels: Array, properties: Properties) -> None:
        """Reject values that would silently give an empty mask, and a spacing that would exhaust the memory."""
        # The stored voxels are finite, but the reader has scaled them and converted them to FP32.
        if not (math.isfinite(voxels.min()) and math.isfinite(voxels.max())):
            raise InvalidItemError(
                "the scan has voxels that are infinite in FP32; rescale them, or correct `scl_slope` in its header"
            )

        size = [voxels.shape[1 + axis] for axis in self._plans.transpose_forward]
        resampled = tuple(compute_new_shape(size, *self._get_spacings(properties)).tolist())
        if not 0 < math.prod(resampled) <= self.options.max_voxels:
            raise InvalidItemError(
                f"at the model's spacing the scan has {format_size(resampled)} voxels, expected 1 to "
                f"{self.options.max_voxels:,}; check that its spacing is in millimetres, or raise `maxVoxels`"
            )

    def export(self, outputs: Tensors, properties: Properties, wanted: frozenset[str]) -> Tensors:
        """Return the wanted files for the blended logits of a scan."""
        logits = self._resample_logits(outputs[self._logits.name], properties)
        needs_probabilities = PROBABILITIES in wanted or UNCERTAINTY in wanted
        result = convert_predicted_logits_to_segmentation_with_correct_shape(
            logits,
            self._plans,
            self._configuration,
            self._labels,
            properties,
            return_probabilities=needs_probabilities,
            num_threads_torch=self.context.threads,
        )

        files = {}
        if MASK in wanted:
            mask = result[0] if needs_probabilities else result
            files[MASK] = self._write_nifti(self._postprocess(mask), properties)
        if PROBABILITIES in wanted:
            files[PROBABILITIES] = _write_npz(result[1])
        if UNCERTAINTY in wanted:
            uncertainty = compute_uncertainty(result[1], has_regions=self._labels.has_regions)
            files[UNCERTAINTY] = self._write_nifti(uncertainty, properties)
        return files

    def _resample_logits(self, logits: Array, properties: Properties) -> Array:
        """Return the logits at the scan's spacing, in FP16 as nnU-Net has them.

        nnU-Net's resampler gets one label at a time, because it makes an FP64 copy of all that it gets.
        """
        size = properties["shape_after_cropping_and_before_resampling"]
        scan_spacing, model_spacing = self._get_spacings(properties)
        resample = self._configuration.resampling_fn_probabilities
        resampled = np.empty((len(logits), *size), np.float16)
        for index, channel in enumerate(logits):
            fits_fp16 = channel.min() >= -_MAX_FP16 and channel.max() <= _MAX_FP16
            if not fits_fp16:
                raise TransformError("the members returned logits that are NaN or too large; check their precision")
            rounded = channel[np.newaxis].astype(np.float16)
            resampled[index] = resample(rounded, size, model_spacing, scan_spacing)[0]
        return resampled

    def _get_spacings(self, properties: Properties) -> tuple[list[float], list[float]]:
        """Return the spacing of a scan and that of the model, in the order of the model's axes."""
        scan_spacing = [properties["spacing"][axis] for axis in self._plans.transpose_forward]
        model_spacing = list(self._configuration.spacing)
        if len(model_spacing) == 2:  # a 2-D model keeps the distance between slices
            model_spacing.insert(0, scan_spacing[0])
        return scan_spacing, model_spacing

    def _postprocess(self, mask: Array) -> Array:
        if self.options.postprocessing:
            for labels in self._model.largest_components:
                mask = remove_all_but_largest_component_from_segmentation(mask, list(labels))
        return mask

    def _write_nifti(self, voxels: Array, properties: Properties) -> Array:
        with tempfile.TemporaryDirectory(prefix="mask-") as folder:
            path = Path(folder, MASK + self.options.file_ending)
            self._reader.write_seg(voxels, str(path), properties)
            return np.fromfile(path, np.uint8)


def compute_uncertainty(probabilities: Array, *, has_regions: bool) -> Array:
    """Return each voxel's entropy, in percent of its maximum. With regions, that of the least certain one."""
    entropy = np.zeros(probabilities.shape[1:], np.float32)
    for channel in probabilities:
        if has_regions:
            np.maximum(entropy, entr(channel) + entr(1 - channel), out=entropy)
        else:
            entropy += entr(channel)
    outcomes = 2 if has_regions else len(probabilities)
    percent: Array = np.rint(entropy * (100 / math.log(outcomes))).astype(np.uint8)
    return percent


def _write_npz(probabilities: Array) -> Array:
    """Return the file that `nnUNetv2_predict --save_probabilities` writes."""
    file = io.BytesIO()
    np.savez_compressed(file, probabilities=probabilities)
    return np.frombuffer(file.getbuffer(), np.uint8)
