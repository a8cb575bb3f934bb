"""`ensemblectl export`: runs the export in a runtime subprocess, which imports torch."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from ensemble_operator.cli.output import note, progress
from ensemble_operator.inventory.runtime_command import run_runtime_command
from ensemble_runtime.errors import ManifestError


def export_repositories(repositories: Sequence[str], to: Path) -> None:
    """Export each repository into a subfolder named after it.

    Raises:
        EnsembleError: An export failed, or two repositories have the same name.
    """
    names = [repository.removeprefix("hf://").rstrip("/") for repository in repositories]
    folders = [to / Path(name.partition("@")[0]).name for name in names]
    if len(set(folders)) < len(folders):
        raise ManifestError("two repositories have the same name; export them separately, with different --to folders")
    with progress() as bar:
        task = bar.add_task("exporting", total=len(names), detail="")
        for name, folder in zip(names, folders, strict=True):
            bar.update(task, detail=name)
            (written,) = run_runtime_command("export", document={"repository": name, "folder": str(folder)})
            note(f"wrote {written['file']} with the output {written['output']}")
            bar.update(task, advance=1)
