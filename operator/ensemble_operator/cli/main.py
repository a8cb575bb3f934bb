"""Entry point of `ensemblectl`: declares every command and its options.

Each command imports its implementation when it runs, so that `--help` and start-up stay fast.
"""

from __future__ import annotations

import math
import sys
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ensemble_operator.cli.options import (
    AddressArgument,
    ColumnsOption,
    ContextOption,
    DecimalOption,
    EncodingOption,
    ManifestArgument,
    NamespaceOption,
    Normalization,
    OutputOption,
    PartitionGoal,
    PixelRange,
    PixelsOption,
    PortOption,
    ProfilesOption,
    ResizeOption,
    parse_device_changes,
    parse_image_size,
    parse_shapes,
)
from ensemble_operator.cli.output import OutputFormat, check_html_path, note
from ensemble_runtime.errors import EnsembleError

if TYPE_CHECKING:
    from ensemble_operator.cli.data.inputs import DataOptions


app = typer.Typer(
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode="rich",
    context_settings={"help_option_names": ["-h", "--help"]},
    help=(
        "Serve an ensemble of deep networks from one manifest.\n\n"
        "`ensemblectl init FILES...` writes that manifest, `ensemblectl plan FILE` shows who would run where, "
        "`ensemblectl up FILE` serves it, `ensemblectl predict` and `ensemblectl bench` use it, `ensemblectl evaluate` "
        "tells what its members are worth. `status`, `inventory`, "
        "`explain` and `restart` are for a cluster. Data goes to stdout, progress and messages to stderr.\n\n"
        "Exit codes: 0 done, 2 wrong usage, 65 wrong manifest or data, 66 to 73 as the runtime's (model, digest, "
        "format, device, memory, shared memory, port, start), 74 no server, 76 refused by the server, 78 no usable "
        "kubeconfig, 130 Ctrl-C."
    ),
)


def _print_version(requested: bool) -> None:
    if requested:
        sys.stdout.write(f"{version('ensemblectl')}\n")
        raise typer.Exit


@app.callback()
def global_options(
    _: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version, and exit.")
    ] = False,
) -> None:
    """Handle the options that all commands share."""


@app.command()
def init(
    files: Annotated[
        list[str],
        typer.Argument(
            metavar="FILES...",
            help="Model files, folders of them, globs, or addresses such as hf://; each is a member.",
        ),
    ],
    name: Annotated[
        str | None, typer.Option(metavar="NAME", help="The ensemble's name; by default that of the files' folder.")
    ] = None,
    rule: Annotated[
        str, typer.Option(metavar="RULE", help="How the predictions become one: Mean, SoftVote, HardVote, Median ...")
    ] = "Mean",
    shape: Annotated[
        list[str] | None,
        typer.Option(
            metavar="INPUT=N,N", help="An input's shape without the batch axis, where no file tells it; -1 is variable."
        ),
    ] = None,
    image: Annotated[
        str | None,
        typer.Option(
            metavar="N|any",
            help="Take images of N x N pixels, or of any size, and scale them for each model in the server.",
        ),
    ] = None,
    normalize: Annotated[
        Normalization | None,
        typer.Option(
            case_sensitive=False,
            help="With --image: what the pixels were while the models were trained; by default what the "
            "preprocessor_config.json beside each tells.",
        ),
    ] = None,
    text: Annotated[
        bool,
        typer.Option(
            "--text", help="Take text, which each model's own tokenizer.json, beside it, reads in the server."
        ),
    ] = False,
) -> None:
    """Generate an ensemble manifest from model files.

    Reads each model's inputs and outputs, runs a few synthetic rows where the signature is incomplete, and prints the
    manifest to stdout. With --image it also writes preprocessing graphs next to the manifest, and never overwrites a
    file. If the models are incompatible, the error names the file that differs.

    [bold]Examples[/]

        ensemblectl init fold*.onnx > ensemble.yaml

        ensemblectl init models/ --name digits --rule SoftVote > ensemble.yaml

        ensemblectl init scripted.pt --shape image=3,224,224

        ensemblectl init hf://Xenova/all-MiniLM-L6-v2/onnx/model.onnx > ensemble.yaml

        ensemblectl init resnet.onnx vit.onnx --image 224 --normalize imagenet > ensemble.yaml

        ensemblectl init resnet/ vit/ --image any > ensemble.yaml

        ensemblectl init distilbert/ roberta/ --text > ensemble.yaml

        ensemblectl init rerankers/ --text --shape text=2 > ensemble.yaml
    """
    from ensemble_operator.cli.commands.init import ImageOptions, parse_rule, write_manifest

    if image is None and normalize is not None:
        raise typer.BadParameter(
            "--normalize is for --image: say which images the ensemble takes", param_hint="--image"
        )
    if text and image is not None:
        raise typer.BadParameter("an ensemble takes either images or text", param_hint="--text")
    images = None if image is None else ImageOptions(parse_image_size(image), normalize)
    write_manifest(files, name=name, rule=parse_rule(rule), shapes=parse_shapes(shape or []), images=images, text=text)


@app.command()
def export(
    repositories: Annotated[
        list[str],
        typer.Argument(metavar="REPOSITORIES...", help="OWNER/NAME, with @REVISION if need be, or folders of models."),
    ],
    to: Annotated[Path, typer.Option(metavar="FOLDER", help="Each model gets a folder of its own in it.")] = Path(),
) -> None:
    """Export Hugging Face text models and image classifiers to ONNX, with the metadata that `init` reads.

    Takes about a minute per model. Repository code is never run, and weights are never unpickled.

    [bold]Examples[/]

        ensemblectl export distilbert/distilbert-base-uncased-finetuned-sst-2-english --to models

        ensemblectl init models --text > ensemble.yaml

        ensemblectl export microsoft/resnet-50 google/vit-base-patch16-224 --to photos

        ensemblectl init photos --image any > ensemble.yaml
    """
    from ensemble_operator.cli.commands.export import export_repositories

    export_repositories(repositories, to)


@app.command()
def up(
    file: ManifestArgument,
    port: PortOption = 8000,
    host: Annotated[
        str, typer.Option(help="Address to listen on; 0.0.0.0 for all, :: for those of IPv6 besides.")
    ] = "127.0.0.1",
    profiles: ProfilesOption = None,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="Show the runtime's own log on stderr.")] = False,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Serve an ensemble on this machine until Ctrl-C.

    Validates the manifest, fetches the models, measures missing profiles, plans, and starts the runtime. Prints example
    requests once the server is ready. Uses the plan that `plan --measure` cached, if there is one.

    [bold]Examples[/]

        ensemblectl up ensemble.yaml

        ensemblectl up ensemble.yaml --port 9000 -v
    """
    from ensemble_operator.cli.commands.up import serve

    sys.exit(serve(file, host, port, profiles or [], verbose=verbose, output=output))


@app.command()
def plan(
    file: ManifestArgument,
    profiles: ProfilesOption = None,
    measure: Annotated[
        bool, typer.Option("--measure", help="Try the best three plans live; `plan` and `up` then use the fastest.")
    ] = False,
    what_if: Annotated[
        str,
        typer.Option(
            metavar="devices=+NxTYPE",
            help="Plan as if there were N more (or with - fewer) devices of a type; several with commas between.",
        ),
    ] = "",
    seconds: Annotated[
        float | None,
        typer.Option(min=0, help="End the search after so many seconds with the best so far; it may find less then."),
    ] = None,
    html: Annotated[
        Path | None, typer.Option(callback=check_html_path, help="Also write the plan as one HTML page with charts.")
    ] = None,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Show the placement of members on devices, their batch sizes, and the predicted throughput.

    Planning is deterministic; --seconds or Ctrl-C end the search early with the best plan so far. Simulated devices
    (`spec.devices.simulated`) need neither models nor hardware: their costs come from ModelProfile documents.

    With --measure and objective Throughput, the fastest plan is cached under ~/.cache/ensembles (or $XDG_CACHE_HOME).
    `plan` and `up` use it until the manifest, a model, a profile or a device changes.

    [bold]Examples[/]

        ensemblectl plan ensemble.yaml

        ensemblectl plan ensemble.yaml --measure

        ensemblectl plan ensemble.yaml --seconds 5

        ensemblectl plan ensemble.yaml --what-if devices=+2xA100,-1xcpu-1 --html plan.html

        ensemblectl plan ensemble.yaml -o json | jq .rate
    """
    from ensemble_operator.cli.commands.plan import show_plan

    change = parse_device_changes(what_if)
    if measure and change:
        raise typer.BadParameter(
            "devices that are not there cannot be measured; leave out --measure", param_hint="--what-if"
        )
    limit = math.inf if seconds is None else seconds
    show_plan(file, profiles or [], measure=measure, seconds=limit, change=change, page=html, output=output)


@app.command()
def profile(
    file: ManifestArgument,
    profiles: ProfilesOption = None,
    refresh: Annotated[bool, typer.Option("--refresh", help="Measure again what was measured before.")] = False,
    pairs: Annotated[
        bool, typer.Option("--pairs", help="Also the interference of members that the plan co-locates on a device.")
    ] = False,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Measure each member's latency and memory for every local device type and batch size.

    Results are cached under ~/.cache/ensembles (or $XDG_CACHE_HOME) and used by `plan` and `up`. JSON and YAML output
    consists of ModelProfile documents, which you can edit, add to a manifest or pass to --profiles.

    [bold]Examples[/]

        ensemblectl profile ensemble.yaml

        ensemblectl profile ensemble.yaml --pairs

        ensemblectl profile ensemble.yaml --refresh -o yaml > profiles.yaml
    """
    from ensemble_operator.cli.commands.profile import show_profiles

    show_profiles(file, profiles or [], refresh=refresh, pairs=pairs, output=output)


@app.command()
def partition(
    file: Annotated[Path, typer.Argument(metavar="FILE.onnx", help="The model.")],
    objective: Annotated[
        PartitionGoal,
        typer.Option(case_sensitive=False, help="The least time, or the least memory on the first device in time."),
    ] = PartitionGoal.LATENCY,
    latency_ms: Annotated[
        float | None, typer.Option("--latency-ms", min=0.001, help="Most that a batch may take; Memory needs it.")
    ] = None,
    devices: Annotated[
        str, typer.Option(metavar="A,B", help="Two devices: gpu, cpu, or names such as cpu0; the scarce one first.")
    ] = "cpu,cpu",
    simulated_gpu: Annotated[
        str | None,
        typer.Option(
            "--simulated-gpu",
            metavar="COSTS",
            help="The first device is a GPU that is not there, e.g. speedup=8,LSTM=3,launchUs=8,latencyUs=15,"
            "gibPerSecond=12: times faster than a core, by operator type, and what launches and copies cost.",
        ),
    ] = None,
    rows: Annotated[int, typer.Option(min=1, max=65_536, help="Rows of a batch.")] = 1,
    shape: Annotated[
        list[str] | None,
        typer.Option(metavar="INPUT=N,N", help="An input's shape, where the model leaves more open than the rows."),
    ] = None,
    html: Annotated[
        Path | None,
        typer.Option(callback=check_html_path, help="Also write the schedule as one HTML page with charts."),
    ] = None,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Show how one recurrent ONNX model would be partitioned across two devices.

    Profiles every operator on both devices, splits recurrent layers into pipelined chunks of time steps, and schedules
    them. Also shows each single-device baseline, and the trade-off between latency and memory on the first device.

    [bold]Examples[/]

        ensemblectl partition model.onnx

        ensemblectl partition model.onnx --objective memory --latency-ms 20 --simulated-gpu speedup=4

        ensemblectl partition model.onnx --devices gpu,cpu --shape x=1,64,256 --html partition.html
    """
    from ensemble_operator.cli.commands.partition import PartitionOptions, show_partition
    from ensemble_runtime.config import Partition, PartitionObjective

    if objective is PartitionGoal.MEMORY and latency_ms is None:
        raise typer.BadParameter("objective Memory needs --latency-ms", param_hint="--objective")
    names = devices.split(",")
    if len(names) != 2:
        raise typer.BadParameter(f"got '{devices}', expected two, e.g. gpu,cpu", param_hint="--devices")
    target = Partition(objective=PartitionObjective[objective.name], latency_ms=latency_ms)
    options = PartitionOptions(file, target, (names[0], names[1]), simulated_gpu, rows, parse_shapes(shape or []))
    show_partition(options, html=html, output=output)


@app.command()
def predict(
    address: AddressArgument,
    data: Annotated[
        Path,
        typer.Option(
            help="Rows: .npy, .npz, .csv, .tsv, .parquet, .json, .jsonl, a folder of images, or - for standard input."
        ),
    ],
    port: PortOption = 8000,
    rows: Annotated[int, typer.Option(min=1, max=65_536, help="Most rows of one request.")] = 256,
    members: Annotated[bool, typer.Option("--members", help="Also what each member put out.")] = False,
    disagreement: Annotated[bool, typer.Option("--disagreement", help="Also how much the members disagree.")] = False,
    save: Annotated[
        Path | None,
        typer.Option(
            help="Write the outputs to a file instead of stdout: .npz, .npy, .csv, .tsv, .parquet, .json, .jsonl."
        ),
    ] = None,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Send the rows of a file to a running ensemble, and print or save the outputs.

    [bold]Examples[/]

        ensemblectl predict ensemble.yaml --data images.npy

        ensemblectl predict http://127.0.0.1:8000 --data patients.csv --columns age,weight,height --save answers.csv

        ensemblectl predict http://127.0.0.1:8000 --data photos/ --pixels 0-1 --resize -o json

        ensemblectl predict http://127.0.0.1:8000 --data rows.npz --members --save outputs.npz
    """
    from ensemble_operator.cli.commands.predict import show_predictions

    options = _data_options(columns, decimal, encoding, pixels, resize=resize)
    parameters = {name: True for name, flag in (("return_members", members), ("disagreement", disagreement)) if flag}
    show_predictions(
        address, port, data, options=options, rows_per_request=rows, parameters=parameters, save=save, output=output
    )


@app.command()
def evaluate(
    file: ManifestArgument,
    data: Annotated[
        Path, typer.Option(help="Held-out rows, in any form that `predict` takes; no model was trained on them.")
    ],
    labels: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN|FILE",
            help="What is right for each row: a column of the data, or a file with one. Without it members are "
            "compared with the whole ensemble.",
        ),
    ] = None,
    profiles: ProfilesOption = None,
    html: Annotated[
        Path | None,
        typer.Option(callback=check_html_path, help="Also write the evaluation as one HTML page with charts."),
    ] = None,
    agreement: Annotated[
        float | None,
        typer.Option(
            min=0.51,
            max=0.9999,
            help="Find a cascade of which this share of answers has the whole ensemble's class, e.g. 0.995; by default "
            "what the manifest's `combination.cascade` asks for.",
        ),
    ] = None,
    write: Annotated[
        bool,
        typer.Option(
            "--write", help="Put into the manifest the cascade, and weights, if they do better beyond chance."
        ),
    ] = False,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Score each member, and the ensemble without it, on held-out data.

    Serves the ensemble temporarily and sends it the rows. Also finds the subsets with the best score for their planned
    device time and, with labels, fits member weights and scores them on rows that were not used for fitting.

    [bold]Examples[/]

        ensemblectl evaluate ensemble.yaml --data patients.csv --labels diagnosis

        ensemblectl evaluate ensemble.yaml --data images.npy --labels classes.npy --html worth.html

        ensemblectl evaluate ensemble.yaml --data rows.npz --labels y --write

        ensemblectl evaluate ensemble.yaml --data rows.npz --agreement 0.995 --write
    """
    from ensemble_operator.cli.commands.evaluate import has_tunable_cascade, run_evaluation

    if write and labels is None and agreement is None and not has_tunable_cascade(file):
        raise typer.BadParameter(
            "weights are found by labels, a cascade by an agreement; say which: --labels or --agreement",
            param_hint="--write",
        )
    options = _data_options(columns, decimal, encoding, pixels, resize=resize)
    run_evaluation(
        file,
        profiles or [],
        data,
        labels=labels,
        options=options,
        html=html,
        write=write,
        agreement=agreement,
        output=output,
    )


@app.command()
def bench(
    address: AddressArgument,
    port: PortOption = 8000,
    connections: Annotated[int, typer.Option("--connections", "-c", min=1, max=4096, help="Requests in flight.")] = 16,
    rows: Annotated[int, typer.Option("--rows", "-r", min=1, max=65_536, help="Rows of each request.")] = 1,
    seconds: Annotated[float, typer.Option("--seconds", "-s", min=0.1, max=3600, help="How long to measure.")] = 5.0,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Run a load test against a running ensemble, and report throughput and latency.

    Each connection sends its next request, with random rows, after the previous response. A warm-up of a fifth of the
    duration comes first. The load generator competes for CPU with a server on the same machine, so compare only results
    with the same machine, connections and rows.

    [bold]Examples[/]

        ensemblectl bench http://127.0.0.1:8000

        ensemblectl bench http://127.0.0.1:8000 -c 8 -r 64 -s 10 -o json
    """
    from ensemble_operator.cli.commands.bench import run_bench

    run_bench(address, port, connections=connections, rows=rows, seconds=seconds, output=output)


def _data_options(
    columns: str, decimal: str | None, encoding: str | None, pixels: PixelRange | None, *, resize: bool
) -> DataOptions:
    """Validate and collect the options that describe a data file."""
    from ensemble_operator.cli.data.files import TextFormat
    from ensemble_operator.cli.data.inputs import DataOptions

    if decimal not in (None, ".", ","):
        raise typer.BadParameter(f"got '{decimal}', expected . or ,", param_hint="--decimal")
    chosen = tuple(name.strip() for name in columns.split(",") if name.strip())
    return DataOptions(chosen, TextFormat(encoding, decimal), pixels, resize)


def status(
    name: Annotated[str | None, typer.Argument(metavar="[NAME]", help="An ensemble; without it all.")] = None,
    namespace: NamespaceOption = None,
    context: ContextOption = None,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Show the status of ensembles in a cluster: conditions, devices, predicted and observed rate, last failure.

    [bold]Examples[/]

        ensemblectl status

        ensemblectl status digits -n vision -o json
    """
    from ensemble_operator.cli.cluster.client import connect
    from ensemble_operator.cli.commands.status import show_status

    show_status(connect(context, namespace), name, output)


def inventory(context: ContextOption = None, output: OutputOption = OutputFormat.TABLE) -> None:
    """Show the devices of every node, the ensembles that hold them, and why any are unavailable.

    Requires permission to list nodes, and pods in all namespaces. A static inventory is ignored.
    """
    from ensemble_operator.cli.cluster.client import connect
    from ensemble_operator.cli.commands.inventory import show_inventory

    show_inventory(connect(context, None), output)


def explain(
    name: Annotated[str, typer.Argument(metavar="NAME", help="An ensemble.")],
    namespace: NamespaceOption = None,
    context: ContextOption = None,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Explain the plan of a deployed ensemble, and why it is pending or unhealthy."""
    from ensemble_operator.cli.cluster.client import connect
    from ensemble_operator.cli.commands.explain import show_explanation

    show_explanation(connect(context, namespace), name, output)


def restart(
    name: Annotated[str, typer.Argument(metavar="NAME", help="An ensemble.")],
    namespace: NamespaceOption = None,
    context: ContextOption = None,
) -> None:
    """Recreate the pods of an ensemble, like `kubectl rollout restart`; new pods start first if capacity allows.

    [bold]Example[/]

        ensemblectl restart digits && kubectl wait ie/digits --for=condition=UpToDate --timeout=10m
    """
    from datetime import UTC, datetime

    from ensemble_operator.cli.cluster.client import connect

    cluster = connect(context, namespace)
    cluster.restart(name, datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"))
    typer.echo(f"{name} restarts", err=True)


def add_cluster_commands(app: typer.Typer) -> None:
    """Register the cluster commands, which `ensemblectl` and `kubectl ensemble` share."""
    for command in (status, inventory, explain, restart):
        app.command()(command)


add_cluster_commands(app)


def run(application: typer.Typer, name: str) -> None:
    """Run an application, turning an `EnsembleError` into a message and an exit code."""
    try:
        application()
    except EnsembleError as error:
        note(f"{name}: {error}")
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        sys.exit(130)


def main() -> None:
    """Run `ensemblectl`."""
    run(app, "ensemblectl")


if __name__ == "__main__":
    main()
