"""Entry point of `ensemblectl`: assembles the commands, which `cli.commands` declares with their options."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from importlib.metadata import version
from typing import Annotated

import typer

from ensemble_runtime.errors import EnsembleError
from ensemblectl.cli.commands.bench import bench
from ensemblectl.cli.commands.doctor import doctor
from ensemblectl.cli.commands.evaluate import evaluate
from ensemblectl.cli.commands.export import export
from ensemblectl.cli.commands.init import init
from ensemblectl.cli.commands.inspection import explain, inventory, status
from ensemblectl.cli.commands.optimize import optimize
from ensemblectl.cli.commands.partition import partition
from ensemblectl.cli.commands.plan import plan
from ensemblectl.cli.commands.predict import predict
from ensemblectl.cli.commands.profile import profile
from ensemblectl.cli.commands.push import push
from ensemblectl.cli.commands.rollouts import abort, promote, restart, upgrade
from ensemblectl.cli.commands.save import save
from ensemblectl.cli.commands.score import score
from ensemblectl.cli.commands.up import up
from ensemblectl.cli.commands.verify import verify
from ensemblectl.cli.output import show_messages_on_stderr
from ensemblectl.util.messages import note

# The groups of commands in `--help`.
_CREATE = "Create a manifest"
_SERVE = "Serve on this machine"
_TUNE = "Measure and tune"
_PREDICT = "Get predictions"
_CLUSTER = "Operate on Kubernetes"

app = typer.Typer(
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode="rich",
    context_settings={"help_option_names": ["-h", "--help"]},
    help=(
        "Ensembles is a Kubernetes operator that plans ensembles of models over GPUs and CPUs. "
        "Deploy a manifest with `ensemblectl push MANIFEST DESTINATION | kubectl apply -f -`, "
        "or serve it on this machine with `ensemblectl up MANIFEST`.\n\n"
        "Create the manifest from a project: `ensemblectl save FOLDER --predict infer:predict --data FILE`\n\n"
        "From a notebook: `ensemblectl.save(FOLDER, MODELS, data=RECORDS)`\n\n"
        "From model files: `ensemblectl init FILES... > ensemble.yaml`"
    ),
    epilog=(
        "Results go to stdout, and messages to stderr.\n\n"
        "Exit codes: 0 success, 2 usage error, 3 finished except for bad rows, "
        "65 invalid manifest or data, 66 model unavailable, 67 digest mismatch, "
        "68 invalid model, 69 device unavailable, 70 out of memory, 71 shared memory error, 72 port in use, 73 startup "
        "failure, 74 server unreachable, 76 request rejected, 78 no usable kubeconfig, "
        "79 predictions differ, 80 predictions unverified, 130 interrupted."
    ),
)


def _print_version(requested: bool) -> None:
    if requested:
        sys.stdout.write(f"{version('ensemblectl')}\n")
        raise typer.Exit


@app.callback()
def global_options(
    context: typer.Context,
    _: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """Handle the options that all commands share."""
    from ensemblectl.clients.host.pool import HOSTS

    context.with_resource(HOSTS.keep_alive())


def _add_commands(application: typer.Typer, panel: str, *commands: Callable[..., None]) -> None:
    for command in commands:
        application.command(help=_reflow_help(command), rich_help_panel=panel)(command)


def _reflow_help(command: Callable[..., None]) -> str:
    """Return a docstring with one line for each paragraph and each example, so that the terminal breaks the lines."""
    text = ""
    for paragraph in (inspect.getdoc(command) or "").split("\n\n"):
        is_example = paragraph.startswith(" ")
        text += f"\n  {paragraph.strip()}" if is_example else f"\n\n{' '.join(paragraph.split())}"
    return text.strip()


def add_cluster_commands(application: typer.Typer) -> None:
    """Register the commands that `ensemblectl` and `kubectl ensemble` share."""
    _add_commands(application, _CLUSTER, status, inventory, explain, restart, upgrade, promote, abort)


# This is the order of the reference page.
_add_commands(app, _CREATE, save, init, export, verify)
_add_commands(app, _SERVE, up)
_add_commands(app, _TUNE, plan, profile)
_add_commands(app, _SERVE, doctor)
_add_commands(app, _TUNE, partition)
_add_commands(app, _PREDICT, predict, score)
_add_commands(app, _TUNE, evaluate, optimize, bench)
_add_commands(app, _CLUSTER, push)
add_cluster_commands(app)


def run(application: typer.Typer, name: str) -> None:
    """Run an application, turning an `EnsembleError` into a message and an exit code."""
    show_messages_on_stderr()
    try:
        application()
    except EnsembleError as error:
        note(f"{name}: {error}")
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        sys.exit(130)


def main() -> None:
    """Run `ensemblectl`."""
    if sys.argv[1:2] == ["up"] and sys.platform == "linux":
        # The server's imports decide the time of its first response, and parsing the options alone takes 0.1 s.
        from ensemblectl.clients.host.pool import HOSTS

        HOSTS.start_host(["ensemble_runtime.commands.serve"])
    run(app, "ensemblectl")


if __name__ == "__main__":
    main()
