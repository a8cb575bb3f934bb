"""Turns a scan into the input of nnU-Net's networks, and their logits into a mask.

nnU-Net's own code reads, crops, normalizes, resamples and writes. `memory` counts the arrays that are alive in each
step, so keep it in line with the lifetimes here.
"""

from __future__ import annotations

import io
import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import TypeVar

import numpy as np
import torch
from nnunetv2.inference.export_prediction import convert_predicted_logits_to_segmentation_with_correct_shape
from nnunetv2.postprocessing.remove_connected_components import remove_all_but_largest_component_from_segmentation
from nnunetv2.preprocessing.resampling.default_resampling import compute_new_shape, determine_do_sep_z_and_axis
from nnunetv2.utilities.plans_handling.plans_handler import PlansManager
from scipy.special import entr

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.integrations.nnunet.formats import NIFTI_ENDINGS
from ensemble_runtime.integrations.nnunet.labels import ChunkedLabelManager
from ensemble_runtime.integrations.nnunet.memory import NetworkSize, ScanSize, estimate_scan_bytes
from ensemble_runtime.integrations.nnunet.nifti import format_size
from ensemble_runtime.integrations.nnunet.options import PLANS, NnUNetOptions
from ensemble_runtime.integrations.nnunet.scan_files import NOT_FINITE, Properties, ScanFiles
from ensemble_runtime.integrations.nnunet.schema import MASK, PROBABILITIES, UNCERTAINTY, read_model
from ensemble_runtime.models.devices.resources import trim_heap
from ensemble_runtime.programs.transforms.base import (
    Array,
    InvalidItemError,
    ItemTooLargeError,
    OnePart,
    Split,
    Tensors,
    Transform,
    TransformContext,
    TransformError,
)

T = TypeVar("T")

_MAX_FP16 = float(np.finfo(np.float16).max)
_MIB = 2**20


class NnUNet(Transform[NnUNetOptions]):
    """An item has one file for each channel, or one color image. Its only part is the preprocessed volume."""

    def __init__(self, options: NnUNetOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        torch.set_num_threads(context.threads)
        self._model = read_model(context.files[PLANS])
        self._plans = PlansManager(self._model.plans)
        self._configuration = self._plans.get_configuration(self._model.configuration)
        self._labels = self._plans.get_label_manager(self._model.dataset)
        self._preprocessor = self._configuration.preprocessor_class(verbose=False)
        self._model.require_readable("fileEnding", options.file_ending)
        self._files = ScanFiles(self._plans.image_reader_writer_class(), options, len(self._model.channel_names))

        (self._volume,) = context.parts.inputs
        (self._logits,) = context.parts.outputs
        found = (self._volume.shape[0], self._logits.shape[0])
        expected = (len(self._model.channel_names), self._labels.num_segmentation_heads)
        if found != expected:
            raise ModelInvalidError(
                f"the members have {found[0]} input and {found[1]} output channels, but the plans are for "
                f"{expected[0]} and {expected[1]}; use the files of one result folder"
            )
        self._network_size = NetworkSize(*expected, math.prod(self._configuration.patch_size))

    def estimate_memory(self, item: Tensors, wanted: frozenset[str]) -> int:
        """See `Transform.estimate_memory`."""
        header = self._files.read_header(item)
        size = self._transpose(header.size)
        resampled = self._compute_resampled_size(header.size, header.spacing)
        scan = ScanSize(
            voxels=math.prod(size),
            resampled_voxels=math.prod(resampled),
            file_bytes=sum(content.nbytes for content in item.values()),
            has_resampled_slices=any(size[axis] != resampled[axis] for axis in self._list_slice_axes(header.spacing)),
        )
        needed = estimate_scan_bytes(scan, self._network_size, needs_probabilities=_needs_probabilities(wanted))
        budget = self.options.memory_budget_bytes
        if budget is not None and needed > budget:
            remedy = "crop the scan"
            if estimate_scan_bytes(scan, self._network_size, needs_probabilities=False) <= budget:
                remedy = "request only the mask"
            raise ItemTooLargeError(
                f"a scan of {format_size(header.size[::-1])} voxels, or {scan.resampled_voxels:,} at the model's "
                f"spacing, needs {math.ceil(needed / _MIB):,} MiB, expected at most {budget // _MIB:,}; raise "
                f"`totalScanMemoryMib`, or {remedy}"
            )
        return needed

    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        """See `Transform.split`."""
        voxels, properties = self._files.read_voxels(item)
        self._check_finite(voxels)
        self._compute_resampled_size(voxels.shape[1:], properties["spacing"])
        volume, _, properties = self._preprocessor.run_case_npy(
            voxels, None, properties, self._plans, self._configuration, self._model.dataset
        )
        trim_heap()
        part = {self._volume.name: np.asarray(volume, np.float32)}
        return _ScanSplit(part, lambda logits: self._export(logits, properties, wanted))

    def _check_finite(self, voxels: Array) -> None:
        """Reject values that would silently give an empty mask."""
        if math.isfinite(voxels.min()) and math.isfinite(voxels.max()):
            return
        if self.options.file_ending not in NIFTI_ENDINGS:
            raise InvalidItemError(NOT_FINITE)
        # The stored voxels are finite, but the reader has scaled them and converted them to FP32.
        raise InvalidItemError(
            "the scan has voxels that are infinite in FP32; rescale them, or correct `scl_slope` in its header"
        )

    def _compute_resampled_size(self, size: Sequence[int], spacing: Sequence[float]) -> tuple[int, ...]:
        """Return the size at the model's spacing, in the order of the model's axes.

        Raises:
            InvalidItemError: It is empty, or exceeds `maxVoxels`.
        """
        resampled = tuple(compute_new_shape(self._transpose(size), *self._get_spacings(spacing)).tolist())
        if not 0 < math.prod(resampled) <= self.options.max_voxels:
            raise InvalidItemError(
                f"at the model's spacing the scan has {format_size(resampled)} voxels, expected 1 to "
                f"{self.options.max_voxels:,}; check that its spacing is in millimetres, or raise `maxVoxels`"
            )
        return resampled

    def _list_slice_axes(self, spacing: Sequence[float]) -> list[int]:
        """Return the model's axes along which nnU-Net resamples a scan or its logits in a separate step."""
        scan_spacing, model_spacing = self._get_spacings(spacing)
        directions = {"data": (scan_spacing, model_spacing), "probabilities": (model_spacing, scan_spacing)}
        axes = []
        for kind, spacings in directions.items():
            arguments = self._configuration.configuration[f"resampling_fn_{kind}_kwargs"]
            is_separate, axis = determine_do_sep_z_and_axis(arguments.get("force_separate_z"), *spacings)
            if is_separate:
                axes.append(int(axis))
        return axes

    def _export(self, logits: deque[Array], properties: Properties, wanted: frozenset[str]) -> Tensors:
        """Return the wanted files for the logits of each head, which it consumes."""
        needs_probabilities = _needs_probabilities(wanted)
        result = convert_predicted_logits_to_segmentation_with_correct_shape(
            self._resample_logits(logits, properties),  # without a name here, nnU-Net can free them
            self._plans,
            self._configuration,
            ChunkedLabelManager(self._labels),
            properties,
            return_probabilities=needs_probabilities,
            num_threads_torch=self.context.threads,
        )

        files = {}
        if MASK in wanted:
            mask = result[0] if needs_probabilities else result
            files[MASK] = self._files.write_mask(self._postprocess(mask), properties)
        if UNCERTAINTY in wanted:
            uncertainty = compute_uncertainty(result[1], has_regions=self._labels.has_regions)
            files[UNCERTAINTY] = self._files.write_mask(uncertainty, properties)
        if PROBABILITIES in wanted:
            files[PROBABILITIES] = _write_npz(result[1])
        return files

    def _resample_logits(self, logits: deque[Array], properties: Properties) -> Array:
        """Return the logits at the scan's spacing.

        nnU-Net's resampler gets one label at a time, because it makes an FP64 copy of all that it gets.
        """
        size = properties["shape_after_cropping_and_before_resampling"]
        scan_spacing, model_spacing = self._get_spacings(properties["spacing"])
        resample = self._configuration.resampling_fn_probabilities
        resampled = np.empty((len(logits), *size), np.float16)
        for channel in resampled:
            channel[...] = resample(logits.popleft()[np.newaxis], size, model_spacing, scan_spacing)[0]
            trim_heap()  # glibc would retain the logits of a medium-sized scan
        return resampled

    def _transpose(self, values: Sequence[T]) -> list[T]:
        """Return the values for the axes z, y and x in the order of the model's axes."""
        return [values[axis] for axis in self._plans.transpose_forward]

    def _get_spacings(self, spacing: Sequence[float]) -> tuple[list[float], list[float]]:
        """Return the spacing of a scan and that of the model, in the order of the model's axes."""
        scan_spacing = self._transpose(spacing)
        model_spacing = list(self._configuration.spacing)
        if len(model_spacing) == 2:  # a 2-D model keeps the distance between slices
            model_spacing.insert(0, scan_spacing[0])
        return scan_spacing, model_spacing

    def _postprocess(self, mask: Array) -> Array:
        if self.options.postprocessing:
            for labels in self._model.largest_components:
                mask = remove_all_but_largest_component_from_segmentation(mask, list(labels))
        return mask


class _ScanSplit(OnePart):
    """Keeps the blended logits only in FP16, as nnU-Net has them, so that the FP32 sums are freed before the export."""

    def __init__(self, part: Tensors, export: Callable[[deque[Array]], Tensors]) -> None:
        super().__init__(part)
        self._export = export
        self._logits: deque[Array] = deque()

    def add(self, index: int, outputs: Tensors) -> None:
        (logits,) = outputs.values()
        for channel in logits:
            fits_fp16 = channel.min() >= -_MAX_FP16 and channel.max() <= _MAX_FP16
            if not fits_fp16:
                raise TransformError("the members returned logits that are NaN or too large; check their precision")
            self._logits.append(channel.astype(np.float16))

    def finish(self) -> Tensors:
        return self._export(self._logits)


def _needs_probabilities(wanted: frozenset[str]) -> bool:
    return PROBABILITIES in wanted or UNCERTAINTY in wanted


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
