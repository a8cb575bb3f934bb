"""Servers and clients of other projects that tests run. Each is installed once into `~/.cache/ensembles`."""

from __future__ import annotations

import hashlib
import os
import platform
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

from support.environments import CACHE, install_packages, provide_environment, provide_old_environment

RAY = "ray[data]==2.61.0"
SPARK = "pyspark==4.3.0"
MLFLOW = "mlflow==3.19.0"
POLARS = "polars==2.2.0"
SHAP = "shap==0.55.0"
RAPIDOCR = "rapidocr-onnxruntime==1.4.4"
AZURITE = "azurite@3.38.0"
PERF_ANALYZER = "perf-analyzer==2.60.0"
_GRPC_CLIENTS = Path(__file__).parents[1] / "integration" / "runtime" / "server" / "gateway" / "clients"
_PERF_ANALYZER_PLATFORM = "manylinux_2_38_x86_64"
_PERF_ANALYZER_LIBRARIES = ("sysroot_linux-64=2.39", "libstdcxx", "libgcc")
"""The wheel needs a newer glibc than Debian 12 has, so it runs on conda-forge's."""


def provide_ray() -> Path:
    """Return a Python that has Ray Data and this checkout."""
    return provide_environment(RAY) / "python"


def provide_gcsfs() -> Path:
    """Return a Python that has the client of Google Cloud Storage and this checkout."""
    return provide_environment("gcsfs==2026.12.0") / "python"


def provide_spark() -> Path:
    """Return a Python that has PySpark and this checkout."""
    return provide_environment(SPARK) / "python"


def provide_xgboost_2() -> Path:
    """Return the `bin` folder of an environment with the oldest supported XGBoost."""
    return provide_old_environment("xgboost==2.0.3", "numpy==1.26.4", "pyarrow<21")  # it uses `np.NaN`


def provide_older_sklearn() -> Path:
    """Return a Python whose scikit-learn is older than that of this checkout."""
    return provide_old_environment("scikit-learn==1.5.2", "pandas<3") / "python"


def provide_old_runtime() -> Path:
    """Return the `bin` folder of an environment with the libraries of the `onnx` image of release 0.10.0."""
    return provide_old_environment("xgboost-cpu==3.2.0")


def provide_kserve() -> Path:
    """Return a Python that has KServe's client, which needs older versions of pandas and protobuf."""
    return provide_environment("kserve==0.21.0") / "python"


def provide_ocr_models() -> Path:
    """Return the folder with the models of RapidOCR. Its code requires a Python before 3.13."""
    folder = CACHE / RAPIDOCR
    if not folder.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        install_packages([RAPIDOCR], folder)
    return folder / "rapidocr_onnxruntime" / "models"


def provide_gcs() -> Path:
    """Return the `bin` folder of an environment with gcsfs and an emulator of Google Cloud Storage."""
    return provide_environment("gcp-storage-emulator==2026.7.19", "gcsfs")


def provide_mlflow() -> Path:
    """Return a Python that has MLflow."""
    folder = CACHE.parent / "servers" / MLFLOW
    if not (folder / "complete").exists():
        subprocess.run([sys.executable, "-m", "venv", folder], check=True)
        subprocess.run([folder / "bin/pip", "install", "-q", MLFLOW, "onnx", "onnxruntime"], check=True)
        (folder / "complete").touch()
    return folder / "bin/python"


def provide_mlflow_server() -> Path:
    """Return the `bin` folder of an environment that has MLflow, and the model libraries of this checkout."""
    return provide_environment(MLFLOW)


def provide_polars() -> Path:
    """Return a Python that has Polars and this checkout."""
    return provide_environment(POLARS) / "python"


def provide_shap() -> Path:
    """Return a Python that has shap, its plots and this checkout."""
    return provide_environment(SHAP, "matplotlib") / "python"


def provide_torch_libraries() -> Path:
    """Return a Python that has Lightning, segmentation_models_pytorch, torch_geometric and this checkout."""
    libraries = ("lightning==2.6.6", "segmentation-models-pytorch==0.6.0", "torch-geometric==2.8.1")
    return provide_environment(*libraries) / "python"


def provide_keras_2() -> Path:
    """Return a Python that has Keras 2, TensorFlow and this checkout."""
    return provide_environment("tf-keras==2.22.0") / "python"


def provide_azurite() -> Path | None:
    """Return Azurite's blob server, or None if installing it would need npm."""
    folder = CACHE.parent / "servers" / AZURITE
    if not (folder / "complete").exists():
        if shutil.which("npm") is None:
            return None
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "package.json").write_text("{}")
        subprocess.run(
            ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", AZURITE], cwd=folder, check=True
        )
        (folder / "complete").touch()
    return folder / "node_modules/.bin/azurite-blob"


def provide_go_client() -> list[str] | None:
    """Return the command of the grpc-go client, or None without Go."""
    folder = _build_grpc_client("go", ["go", "build", "-trimpath", "-buildvcs=false", "-o", "client", "."])
    return None if folder is None else [str(folder / "client")]


def provide_node_client() -> list[str] | None:
    """Return the command of the grpc-js client, or None without npm."""
    folder = _build_grpc_client("node", ["npm", "ci", "--ignore-scripts", "--no-audit"])
    return None if folder is None else ["node", str(folder / "client.js")]


def _build_grpc_client(name: str, command: list[str]) -> Path | None:
    """Run a build command in a cached copy of a client's sources, and return that folder."""
    if shutil.which(command[0]) is None:
        return None
    sources = _GRPC_CLIENTS / name
    content = b"".join(file.read_bytes() for file in sorted(sources.iterdir()) if file.is_file())
    folder = CACHE.parent / "clients" / f"{name}-{hashlib.sha256(content).hexdigest()[:10]}"
    if not (folder / "complete").exists():
        shutil.copytree(sources, folder, dirs_exist_ok=True)
        subprocess.run(command, cwd=folder, env=os.environ | {"CGO_ENABLED": "0"}, check=True)
        (folder / "complete").touch()
    return folder


def provide_perf_analyzer() -> list[str] | None:
    """Return the command that runs Triton's perf_analyzer, or None without x86-64 and micromamba."""
    if platform.machine() != "x86_64" or shutil.which("micromamba") is None:
        return None
    folder = CACHE.parent / "binaries" / PERF_ANALYZER
    program = folder / "perf_analyzer"
    prefix = folder / "libraries"
    if not program.exists():
        create = ["micromamba", "create", "--yes", "--quiet", "--no-deps", "--override-channels", "-c", "conda-forge"]
        subprocess.run([*create, "--prefix", prefix, *_PERF_ANALYZER_LIBRARIES], check=True)
        download = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--only-binary=:all:"]
        subprocess.run([*download, "--platform", _PERF_ANALYZER_PLATFORM, "--dest", folder, PERF_ANALYZER], check=True)
        with zipfile.ZipFile(next(folder.glob("*.whl"))) as wheel:
            program.write_bytes(wheel.read("perf_analyzer/bin/perf_analyzer"))
    glibc = prefix / "x86_64-conda-linux-gnu" / "sysroot" / "lib64"
    return [str(glibc / "ld-linux-x86-64.so.2"), "--library-path", f"{glibc}:{prefix / 'lib'}", str(program)]
