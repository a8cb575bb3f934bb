"""Identifies model files that no backend loads, and names the command that converts each."""

from __future__ import annotations

import re
import zipfile
from pathlib import Path

CHECKPOINT_SUFFIXES = (".safetensors", ".pth", ".pt", ".ckpt", ".bin", ".pth.tar", ".keras")
"""The files that `ensemblectl export` converts."""
HUB_CONFIGS = ("config.json", "adapter_config.json", "modules.json")
"""A folder with one of these files is a single Hugging Face model."""
HUB_WEIGHTS = re.compile(r"(adapter_|pytorch_)?model(-\d+-of-\d+)?\.(safetensors|bin)")
MLFLOW_CODE = "code"
"""The folder beside a pickle to which MLflow copies its `code_paths`."""

_HEADER_BYTES = 4096
_EXPORT = "convert it with `ensemblectl export FILE --arch timm:NAME`, or torchvision:NAME or MODULE:FUNCTION"
_TORCH_SAVE = f"a checkpoint pickled by torch.save, which has no graph; {_EXPORT}"
_TF2ONNX = "convert it with `python -m tf2onnx.convert {} --output model.onnx`"
_FROM_SOURCE = "which cannot be converted; export the original model to ONNX"
_BY_HEADER = (
    (rb"PK\x03\x04", "a truncated or corrupt zip archive, as torch and Keras write; copy or download it again"),
    (rb"\x80.\x8a\x0a\x6c\xfc\x9c\x46", _TORCH_SAVE),
    (rb'.{4}\0{4}\{".*\.lora_[AB]\.', "a LoRA adapter; merge it into its base model with `ensemblectl export FOLDER`"),
    (rb'.{4}\0{4}\{"', f"safetensors weights without a graph; {_EXPORT}"),
    (rb"\x89HDF", f"an HDF5 file; if it is a Keras model, {_TF2ONNX.format('--keras FILE')}"),
    (rb".{4}TFL3", f"a TensorFlow Lite model; {_TF2ONNX.format('--tflite FILE')}"),
    (rb"binf", "a binary model of XGBoost 1 or 2.0; load it with xgboost<3.1 and call `save_model('model.json')`"),
    (rb'\s*\{.*"(features_info|oblivious_trees)"', "a CatBoost JSON export; save it with `save_model('model.cbm')`"),
    (rb'\s*\{.*"num_tree_per_iteration"', "a LightGBM JSON dump; save the model with `save_model('model.txt')`"),
    (rb"GGUF", f"a GGUF model for llama.cpp, {_FROM_SOURCE}"),
    (rb"[fp]trt", f"a TensorRT engine, {_FROM_SOURCE}"),
    (rb"<\?xml[^>]*>\s*<net ", f"an OpenVINO IR model, {_FROM_SOURCE}"),
    (rb"(<\?xml[^>]*>\s*)?<PMML", f"a PMML model, {_FROM_SOURCE}"),
    (rb"(?i)\s*<(!doctype )?html", "an HTML page; download the model file itself"),
    (rb"version https://git-lfs", "a Git LFS pointer; run `git lfs pull`"),
    (rb"\x1f\x8b\x08|.{257}ustar", "a gzip or tar archive; extract it with `gunzip FILE` or `tar -xf FILE`"),
    (rb"\x80[\x02-\x05]", "a pickled Python object; export the model to ONNX, or with torch.export"),
)
_BY_NAME = (
    ("saved_model.pb", f"a TensorFlow SavedModel; {_TF2ONNX.format('--saved-model FOLDER')}"),
    (".pdmodel", "a PaddlePaddle model; convert it with `paddle2onnx --model_dir FOLDER --save_file model.onnx`"),
    (".mlmodel", f"a Core ML model, {_FROM_SOURCE}"),
)


def identify_unsupported(path: Path) -> str | None:
    """Return the kind of a file that no backend detects, with the remedy; None if it is unknown, and may be ONNX."""
    if HUB_WEIGHTS.fullmatch(path.name) and any(path.with_name(name).is_file() for name in HUB_CONFIGS):
        kind = "PEFT adapter" if path.name.startswith("adapter_") else "Hugging Face"
        return f"{kind} weights without a graph; convert them with `ensemblectl export FOLDER`"
    try:
        with path.open("rb") as file:
            header = file.read(_HEADER_BYTES)
        if header.startswith(b"PK") and (kind_of_archive := _identify_archive(path)):
            return kind_of_archive
    except OSError:
        return None
    by_header = (message for pattern, message in _BY_HEADER if re.match(pattern, header, re.DOTALL))
    return next(by_header, None) or next((message for end, message in _BY_NAME if path.name.endswith(end)), None)


def _identify_archive(path: Path) -> str | None:
    """Identify a zip archive by its entries; None if it is damaged."""
    try:
        with zipfile.ZipFile(path) as archive:
            names = archive.namelist()
            if "config.json" in names and any(name.startswith("model.weights.") for name in names):
                return "a Keras model; convert it with `ensemblectl export FILE`"
            if names and all(name.endswith(".npy") for name in names):
                return "NumPy arrays, not a model"
            pickled = next((name for name in names if name.partition("/")[2] == "data.pkl"), None)
            if pickled is None:
                return "a zip archive, but not a model; if it contains models, extract them with `unzip FILE`"
            with archive.open(pickled) as file:
                start = file.read(_HEADER_BYTES)
    except Exception:  # zipfile passes on the errors of its decompressors
        return None
    if b"ultralytics." in start:
        return "an Ultralytics checkpoint; convert it with `yolo export model=FILE format=onnx dynamic=True`"
    if b"pytorch-lightning_version" in start:
        return f"a Lightning checkpoint, which has no graph; {_EXPORT}"
    return _TORCH_SAVE
