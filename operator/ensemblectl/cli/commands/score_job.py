"""`ensemblectl score --cluster`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

import yaml

from ensemblectl.cli.output import BAD_ROWS_EXIT_CODE, OutputFormat, emit
from ensemblectl.clients.cluster import KubeObject
from ensemblectl.running.score.cluster import ClusterOptions, prepare_job
from ensemblectl.running.score.rendering import render_scoring_summary
from ensemblectl.util.json_text import to_json


class _Dumper(yaml.SafeDumper):
    """Writes the embedded manifest as a literal block, so that it can be reviewed."""


_Dumper.add_representer(str, lambda to, x: to.represent_scalar("tag:yaml.org,2002:str", x, "|" if "\n" in x else None))


def score_on_cluster(
    file: Path,
    arguments: Sequence[str],
    data: Sequence[str],
    out: str,
    profiles: Sequence[Path],
    options: ClusterOptions,
    output: OutputFormat = OutputFormat.TABLE,
) -> int:
    """Print the Job, or run it and print a summary. Return the exit code.

    Raises:
        EnsembleError: The Job cannot be built or created, or it failed.
    """
    job = prepare_job(file, arguments, data, out, profiles, options)
    if options.dry_run:
        _print_objects(job.objects, output)
        return 0
    summary = job.run()
    emit(output, summary, lambda: render_scoring_summary(summary))
    return BAD_ROWS_EXIT_CODE if summary["badRows"] else 0


def _print_objects(objects: Sequence[KubeObject], output: OutputFormat) -> None:
    """Print objects in a form that `kubectl apply` reads."""
    if output is not OutputFormat.JSON:
        sys.stdout.write(yaml.dump_all(objects, Dumper=_Dumper, sort_keys=False))
        return
    document = objects[0] if len(objects) == 1 else {"apiVersion": "v1", "kind": "List", "items": objects}
    sys.stdout.write(to_json(document, 2) + "\n")
