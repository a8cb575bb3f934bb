"""`ensemblectl export`: converts checkpoints, Keras files and Hugging Face models to ONNX.

No code from a model file or a repository is run. Only `--arch MODULE:FUNCTION` imports code, which the user names.
"""

from __future__ import annotations

import gc
import tempfile
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path

from ensemble_runtime.errors import EnsembleError, ModelInvalidError, ModelUnavailableError
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.util.optional_dependencies import install_hint
from ensemblectl.importing.export.commands import ExportedModel, ExportManyRequest, ExportRequest
from ensemblectl.importing.export.job import ExportJob
from ensemblectl.util.hooks import require_hook

ExportRepository = Callable[[ExportJob], None]
"""Exports a model that is a folder or a repository."""


def export_many(request: ExportManyRequest) -> Iterator[ExportedModel]:
    """Export models until one fails. They share the many modules and tables that torch loads in its first export."""
    for model in request.models:
        yield export(model)
        gc.collect()  # the traced graphs hold the weights in reference cycles


def export(request: ExportRequest) -> ExportedModel:
    """Write ``model.onnx`` into a folder, with the metadata that `init` reads. A failed export writes nothing.

    Raises:
        ModelUnavailableError: The source does not exist, or the folder is not empty or not writable.
        ModelInvalidError: The model is damaged, does not fit its architecture, or cannot be exported.
    """
    folder, source = Path(request.folder), request.repository
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise ModelUnavailableError(f"{folder}: the folder is not empty; empty it, or choose another with --to")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        try:
            folder.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(prefix=".export-", dir=folder.parent) as temporary:
                job = ExportJob(request, Path(temporary, "model"))
                job.folder.mkdir()
                _run(job)
                job.folder.rename(folder)
        except EnsembleError as error:
            raise type(error)(f"{source}: {error}") from error
        except OSError as error:
            raise ModelUnavailableError(f"{source}: {summarize_error(error)}") from error
        except ImportError as error:  # the install instructions of transformers span several lines
            raise ModelInvalidError(f"{source}: {install_hint(error) or ' '.join(str(error).split())[:300]}") from error
        except Exception as error:  # model libraries raise arbitrary exceptions
            is_wrapper = type(error).__module__.startswith("torch.onnx")  # its message is only general advice
            cause = summarize_error((is_wrapper and error.__cause__) or error)[:300]
            raise ModelInvalidError(f"{source}: cannot be exported: {cause}") from error
    return {"file": str(folder / "model.onnx"), "output": ", ".join(job.outputs), "notes": job.notes}


def _run(job: ExportJob) -> None:
    """Run the exporter for the source. Each imports only its own libraries, which takes seconds."""
    path = Path(job.request.repository)
    if not path.is_file():
        export_repository: ExportRepository = require_hook("huggingface", "export")
        export_repository(job)
    elif path.suffix == ".keras":
        from ensemblectl.importing.export.keras_file import export_keras

        export_keras(job, path)
    else:
        from ensemblectl.importing.export.checkpoint import export_checkpoint

        export_checkpoint(job, path)
