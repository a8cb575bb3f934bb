"""`ensemblectl up`, which serves an ensemble on this machine."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ensemblectl.cli.options import (
    ColumnsOption,
    DecimalOption,
    EncodingOption,
    ManifestArgument,
    OutputOption,
    PixelsOption,
    PortOption,
    ProfilesOption,
    ResizeOption,
    SampleOption,
    TrainingEnvOption,
    parse_sample_options,
    select_environment,
)
from ensemblectl.cli.output import OutputFormat, emit
from ensemblectl.util.messages import announce, note

if TYPE_CHECKING:
    from ensemblectl.data.sample import SampleFile
    from ensemblectl.running.up.foreground import Deployment


def up(
    file: ManifestArgument,
    port: PortOption = 8000,
    host: Annotated[
        str, typer.Option(help="Address to listen on; 0.0.0.0 for all IPv4 addresses, :: for IPv4 and IPv6.")
    ] = "127.0.0.1",
    profiles: ProfilesOption = None,
    wait_for_profiles: Annotated[
        bool,
        typer.Option("--wait-for-profiles", help="Measure full profiles and tune the engines before serving."),
    ] = False,
    watch: Annotated[
        bool, typer.Option("--watch", help="Apply changes of settings and models while serving, without a restart.")
    ] = False,
    verbose: Annotated[
        bool, typer.Option("--verbose", "-v", help="Also show the plan, each step and the runtime's log.")
    ] = False,
    data: SampleOption = None,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
    training_env: TrainingEnvOption = False,
) -> None:
    """Serve an ensemble on this machine until Ctrl-C.

    Validates the manifest, fetches the models, plans, and starts the runtime. Prints example requests once the server
    is ready. --verbose adds the plan and the seconds of each stage of the start (`startupSeconds` in JSON). Uses the
    plan that `plan --measure` cached, if there is one.

    Members without a cached profile are measured briefly, which gives a provisional plan. `ensemblectl profile`
    measures full profiles for the next start. Members on CPUs that have not been autotuned serve on their reference
    models first.

    [bold]Examples[/]

        ensemblectl up ensemble.yaml

        ensemblectl up ensemble.yaml --port 9000 -v

        ensemblectl up ensemble.yaml --watch
    """
    sample = parse_sample_options(data, columns, decimal, encoding, pixels, resize=resize)
    quick = not wait_for_profiles
    select_environment(file, training_env)
    serve(file, host, port, profiles or [], verbose=verbose, quick=quick, watch=watch, data=sample, output=output)


def serve(
    file: Path,
    host: str,
    port: int,
    profiles: Sequence[Path],
    *,
    verbose: bool,
    quick: bool,
    output: OutputFormat,
    data: SampleFile | None,
    watch: bool,
) -> None:
    """Run `serve_manifest`, and print the server's address, and with `verbose` the plan."""
    from ensemble_runtime.config import Listen
    from ensemblectl.checking.optimize.hint import suggest_optimization
    from ensemblectl.running.up.foreground import serve_manifest
    from ensemblectl.running.up.ready_message import ready_message

    def print_plan(deployment: Deployment) -> None:
        if verbose and output is OutputFormat.TABLE:
            from ensemblectl.util.reports.plan_tables import render_plan  # it imports the solver

            emit(output, None, lambda: render_plan(deployment.plan, deployment.measured_rate))

    def print_address(deployment: Deployment, url: str) -> None:
        if output is not OutputFormat.TABLE:
            document = {"url": url, "plan": deployment.plan.document(), "provisional": deployment.is_provisional}
            document["startupSeconds"] = {
                stage.value: round(seconds, 2) for stage, seconds in deployment.startup_seconds.items()
            }
            if deployment.config.serving.ports:
                document["ports"] = deployment.config.serving.ports
            if deployment.measured_rate:
                document["measuredRate"] = deployment.measured_rate
            emit(output, document, lambda: "")
        announce(ready_message(deployment.config, url))
        hint = suggest_optimization(deployment.config)
        if hint is not None:
            note(hint)

    serve_manifest(
        file,
        Listen(host=host, port=port),
        profiles,
        verbose=verbose,
        quick=quick,
        shows_plan=verbose or output is not OutputFormat.TABLE,
        data=data,
        watch=watch,
        on_planned=print_plan,
        on_ready=print_address,
    )
