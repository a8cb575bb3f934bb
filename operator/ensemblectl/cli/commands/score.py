"""`ensemblectl score`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from ensemblectl.cli.output import BAD_ROWS_EXIT_CODE, OutputFormat, emit
from ensemblectl.running.local.serving import Terminated
from ensemblectl.running.score.options import ScoreOptions
from ensemblectl.running.score.parts import Shard
from ensemblectl.running.score.rendering import render_scoring_summary
from ensemblectl.running.score.run import score_dataset
from ensemblectl.util.messages import note

_TERMINATED_EXIT_CODE = 143


def score_locally(
    file: Path,
    data: Sequence[str],
    out: str,
    *,
    options: ScoreOptions,
    profiles: Sequence[Path],
    shard: str | None,
    output: OutputFormat,
) -> int:
    """Score a dataset on this machine, print a summary, and return the exit code.

    Raises:
        EnsembleError: The manifest, a model or the data is invalid, `out` belongs to another run, or I/O failed.
    """
    share = Shard.parse(shard) if shard else None
    try:
        summary = score_dataset(file, data, out, options=options, profiles=profiles, shard=share)
    except Terminated:
        note("stopped; run the same command again to resume")
        return _TERMINATED_EXIT_CODE
    emit(output, summary, lambda: render_scoring_summary(summary))
    return BAD_ROWS_EXIT_CODE if summary["badRows"] and share is None else 0
