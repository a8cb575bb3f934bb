"""Exports checkpoints to ONNX, in one process of the host, which imports torch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from ensemble_runtime.commands.base import parse_request
from ensemble_runtime.data.model_files import CHECKPOINT_SUFFIXES, HUB_CONFIGS, HUB_WEIGHTS
from ensemble_runtime.errors import ManifestError, ModelUnavailableError
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.importing.export.commands import EXPORT_MANY, ExportManyRequest, ExportRequest
from ensemblectl.importing.init.generate import derive_member_names
from ensemblectl.util.messages import note, progress


def export_models(arguments: Sequence[str], to: Path, options: Mapping[str, object]) -> None:
    """Export each model into a subfolder named after it; `options` are further fields of the runtime's request.

    Raises:
        EnsembleError: An export failed, or two models have the same name.
    """
    sources = [x for text in arguments for x in _find_sources(text, has_arch=bool(options.get("arch")))]
    folders = [to / name for name in _name_folders(sources)]
    if len(set(folders)) < len(folders):
        raise ManifestError("two repositories have the same name; export them separately, with different --to folders")
    requests = []
    for source, folder in zip(sources, folders, strict=True):
        requests.append(parse_request(ExportRequest, {"repository": source, "folder": str(folder), **options}))
    results = run_runtime_command(EXPORT_MANY, ExportManyRequest(models=tuple(requests)))
    with progress() as bar:
        task = bar.add_task("exporting", total=len(sources), detail=sources[0])
        for source, following, written in zip(sources, [*sources[1:], ""], results, strict=True):
            for line in written["notes"]:
                note(f"{source}: {line}")
            note(f"wrote {written['file']} with the output {written['output']}")
            bar.update(task, advance=1, detail=following)


def _find_sources(text: str, *, has_arch: bool) -> list[str]:
    """Return the checkpoints in a folder, the folder of a Hugging Face weights file, or the argument itself."""
    path = Path(text)
    if not path.exists():
        if text.endswith(CHECKPOINT_SUFFIXES):
            raise ModelUnavailableError(f"{text}: No such file or folder")
        return [text.removeprefix("hf://").rstrip("/")]
    folder = path if path.is_dir() else path.parent
    files = sorted(x for x in path.iterdir() if x.name.endswith(CHECKPOINT_SUFFIXES)) if path.is_dir() else [path]
    is_hub_model = any((folder / x).is_file() for x in HUB_CONFIGS) and any(
        HUB_WEIGHTS.fullmatch(x.name) for x in files
    )
    return [str(folder)] if not files or (is_hub_model and not has_arch) else list(map(str, files))


def _name_folders(sources: Sequence[str]) -> Sequence[str]:
    """Name each model after its repository or file. Local models that share a name are distinguished by folder."""
    paths = [Path(x).absolute() if Path(x).exists() else Path(x.partition("@")[0]) for x in sources]
    names = [path.stem.removesuffix(".pth") if path.is_file() else path.name for path in paths]
    return derive_member_names(paths) if len(set(names)) < len(names) and all(map(Path.exists, paths)) else names
