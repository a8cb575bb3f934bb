"""The reference of a YOLO model: `predict` of the Ultralytics that the user has installed.

Ultralytics has the AGPL, so no extra and no image contains it, and only this module imports it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageOps

from ensemble_runtime.config import ModelFormat
from ensemblectl.checking.verify.references.libraries.base import Hypothesis, Outputs, Reference, ReferenceFailedError
from ensemblectl.checking.verify.references.libraries.photos import (
    GRAPH_ROUNDING,
    PhotoSubject,
    adopt_rounding,
    pad_boxes,
)

_SUFFIXES: dict[str, str] = {ModelFormat.ONNX: ".onnx", ModelFormat.TORCH_SCRIPT: ".torchscript"}
_MAX_BOXES = 1000
"""The largest default of `max_det`."""
_CAUSES = {
    "detect": "the manifest's thresholds, classes or Letterbox are not the defaults of Ultralytics",
    "classify": "the manifest's resizing, crop or normalization is not that of Ultralytics",
}


def open_photo_reference(subject: PhotoSubject) -> Reference | None:
    """Load the checkpoint beside an export if pickles are allowed, and otherwise the export.

    Raises:
        ReferenceFailedError: Ultralytics is not installed.
    """
    task = subject.embedded.get("task")
    if subject.embedded.get("author") != "Ultralytics" or task not in _CAUSES or subject.format not in _SUFFIXES:
        return None
    library = f"ultralytics {_import_ultralytics(subject).__version__}"
    checkpoint = subject.fetch_checkpoint(".pt") if subject.fetch_checkpoint else None
    model = _load_export(subject) if checkpoint is None else _load(subject, checkpoint, ".pt")
    reference = Reference(
        f"{library} ({'export' if checkpoint is None else 'checkpoint'})",
        subject.predict_each(partial(_predict, subject, model)),
        tuple(name for _, name in sorted(model.names.items())),
        returns_logits=False,
        usual_cause=_CAUSES[task],
    )
    if checkpoint is None:
        reference.notes.append("to check the export too, put its .pt file beside it, and pass --allow-pickle")
    else:
        reference.list_hypotheses = partial(_list_export_faults, subject, model)
        trained_size = model.overrides.get("imgsz")
        if np.any(np.array(subject.embedded["imgsz"]) != trained_size):
            reference.notes.append(f"the checkpoint ran with the export's imgsz, and not its default {trained_size}")
    if subject.run_graph is not None:
        reference.default_calls = {GRAPH_ROUNDING: reference.predict}
        reference.predict = subject.predict_each(partial(_classify_with_graph_rounding, subject, model))
    return reference


def _import_ultralytics(subject: PhotoSubject) -> Any:
    # By default, it sends analytics, installs the packages that it misses, and writes settings for the user.
    os.environ.update(YOLO_OFFLINE="True", YOLO_AUTOINSTALL="False", YOLO_VERBOSE="False")
    os.environ["YOLO_CONFIG_DIR"] = str(subject.folder)
    try:
        import ultralytics
    except ImportError as error:
        raise ReferenceFailedError(f"{error}; install the package ultralytics") from error
    return ultralytics


def _load_export(subject: PhotoSubject) -> Any:
    return _load(subject, subject.path, _SUFFIXES[subject.format])


def _load(subject: PhotoSubject, file: Path, suffix: str) -> Any:
    # Ultralytics chooses the loader by the file's name, so an export named *.pt would be unpickled.
    link = subject.folder / f"model{suffix}"
    link.unlink(missing_ok=True)
    link.symlink_to(file.resolve())
    return _import_ultralytics(subject).YOLO(link, task=subject.embedded["task"])


def _predict(subject: PhotoSubject, model: Any, photo: Any, **options: object) -> Outputs:
    """Call `predict` with the size and the head that the user chose for the export."""
    if str(subject.embedded.get("end2end")).lower() == "true":
        options["nms"] = False
    (result,) = model.predict(photo, imgsz=subject.embedded["imgsz"], device="cpu", save=False, **options)
    if result.probs is not None:
        return {"probabilities": result.probs.data[None].float().numpy()}
    return pad_boxes(result.boxes.data.float().numpy(), _MAX_BOXES)


def _classify_with_graph_rounding(subject: PhotoSubject, model: Any, photo: Path) -> Outputs:
    import torch
    from ultralytics.data.augment import classify_transforms

    assert subject.run_graph is not None
    with Image.open(photo) as image:
        pixels = classify_transforms(subject.embedded["imgsz"])(ImageOps.exif_transpose(image).convert("RGB"))
    rounded = adopt_rounding(pixels[None].numpy(), subject.run_graph(photo), 1 / 255)
    return _predict(subject, model, torch.from_numpy(rounded))


def _list_export_faults(subject: PhotoSubject, checkpoint: Any) -> Iterator[Hypothesis]:
    yield Hypothesis(
        "photos are padded to the full imgsz, which the checkpoint does not do; export it with dynamic=True",
        subject.predict_each(partial(_predict, subject, checkpoint, rect=False)),
    )
    yield Hypothesis(
        "the export differs from the checkpoint beside it; export it again",
        subject.predict_each(partial(_predict, subject, _load_export(subject))),
    )
