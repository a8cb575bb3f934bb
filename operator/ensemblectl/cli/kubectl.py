"""Entry point of the `kubectl ensemble` plugin, which offers the cluster commands."""

from __future__ import annotations

import typer

from ensemblectl.cli.main import add_cluster_commands, run

app = typer.Typer(
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode="rich",
    context_settings={"help_option_names": ["-h", "--help"]},
    help="Inspect and restart the ensembles in a Kubernetes cluster.",
)
add_cluster_commands(app)


def main() -> None:
    """Run `kubectl ensemble`."""
    run(app, "kubectl ensemble")


if __name__ == "__main__":
    main()
