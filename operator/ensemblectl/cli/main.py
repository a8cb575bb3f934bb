"""Entry point of `ensemblectl`: declares every command and its options.

Each command imports its implementation when it runs, so that `--help` and start-up stay fast.
"""

from __future__ import annotations

import math
import sys
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ensemble_runtime.errors import EnsembleError
from ensemblectl.cli.help import reflow_help
from ensemblectl.cli.options import (
    DATA_PANEL,
    OUTPUTS_PANEL,
    AddressArgument,
    ColumnsOption,
    ContextOption,
    DecimalOption,
    EncodingOption,
    ExplainClassOption,
    ExplainOption,
    ExplainOutputOption,
    IncludeOption,
    ManifestArgument,
    NameArgument,
    NamespaceOption,
    OutputOption,
    PartitionGoal,
    PixelsOption,
    PortOption,
    ProfilesOption,
    ResizeOption,
    SampleOption,
    TrainingEnvOption,
    VerboseOption,
    parse_assignments,
    parse_device_changes,
    parse_image_size,
    parse_name_lists,
    parse_shapes,
)
from ensemblectl.cli.output import OutputFormat, check_html_path, show_messages_on_stderr
from ensemblectl.util.choices import (
    ImageBuilder,
    ImagePlatform,
    ImageVariant,
    Normalization,
    PixelRange,
    ScoreFormat,
    SearchPart,
)
from ensemblectl.util.messages import detail, note, summarize_messages

if TYPE_CHECKING:
    from ensemble_operator.api.manifest import Manifest
    from ensemblectl.clients.gateway.explanations import ExplanationTarget
    from ensemblectl.data.inputs import DataOptions
    from ensemblectl.data.sample import SampleFile

# The groups of commands in `--help`.
_CREATE = "Create a manifest"
_SERVE = "Serve on this machine"
_TUNE = "Measure and tune"
_PREDICT = "Get predictions"
_CLUSTER = "Operate on Kubernetes"
# The groups of options.
_INPUTS = "Images, text and other tensors"
_LOADING = "Loading the models"
_IMAGE = "Runtime image"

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


def _html_option(subject: str) -> Any:
    return typer.Option(callback=check_html_path, help=f"Also write the {subject} as an HTML report with charts.")


def _shape_option(text: str, alias: str, panel: str | None = None) -> Any:
    return typer.Option("--shape", alias, metavar="INPUT=N,N", help=text, rich_help_panel=panel)


def _job_option(text: str, *names: str, **limits: Any) -> Any:
    return typer.Option(*names, help=text, rich_help_panel="Kubernetes Job", **limits)


def _sample_file(
    data: Path | None,
    columns: str,
    decimal: str | None,
    encoding: str | None,
    pixels: PixelRange | None,
    *,
    resize: bool,
) -> SampleFile | None:
    if data is None:
        if any((columns, decimal, encoding, pixels, resize)):
            raise typer.BadParameter("is required by the options that describe a data file", param_hint="--data")
        return None
    from ensemblectl.data.sample import SampleFile

    return SampleFile(data, _data_options(columns, decimal, encoding, pixels, resize=resize))


def _data_options(
    columns: str, decimal: str | None, encoding: str | None, pixels: PixelRange | None, *, resize: bool
) -> DataOptions:
    """Validate and collect the options that describe a data file."""
    from ensemblectl.data.files import TextFormat
    from ensemblectl.data.inputs import DataOptions

    if decimal not in (None, ".", ","):
        raise typer.BadParameter(f"got '{decimal}', expected . or ,", param_hint="--decimal")
    chosen = tuple(name.strip() for name in columns.split(",") if name.strip())
    return DataOptions(chosen, TextFormat(encoding, decimal), pixels, resize)


def _choose_explanation(explain: bool, output: str | None, class_name: str | None) -> ExplanationTarget | None:
    from ensemblectl.clients.gateway.explanations import ExplanationTarget

    is_requested = explain or output is not None or class_name is not None
    return ExplanationTarget(output, class_name) if is_requested else None


def _select_environment(manifest: Path | None, training_env: bool) -> None:
    """Apply --training-env, before any process of the runtime starts."""
    if not training_env:
        return
    if manifest is None:
        raise typer.BadParameter("needs a manifest", param_hint="--training-env")
    from ensemblectl.running.local.training.selection import list_trained_models, use_training_environment
    from ensemblectl.util.manifests.files import read_manifest

    use_training_environment(list_trained_models(read_manifest(manifest, to_evaluate=True).ensemble.spec))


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


def _check_data_options(data: Path | None, *, has_labels: bool, explain: bool) -> None:
    for option, is_given in (("--labels", has_labels), ("--explain", explain)):
        if is_given and data is None:
            raise typer.BadParameter("requires --data", param_hint=option)


def _check_image_options(image: str | None, normalize: Normalization | None, text: bool) -> None:
    """Reject options of `init` that require --image or contradict it."""
    if image is None and normalize is not None:
        raise typer.BadParameter("required by --normalize", param_hint="--image")
    if text and image is not None:
        raise typer.BadParameter("cannot be combined with --image", param_hint="--text")


@app.command(rich_help_panel=_CREATE)
def save(
    folder: Annotated[Path, typer.Argument(metavar="FOLDER", help="The folder to write. It names the ensemble.")],
    data: Annotated[
        Path,
        typer.Option(
            metavar="PATH",
            help="Records as clients will send them: JSON Lines, JSON, CSV, Parquet or a folder of files.",
        ),
    ],
    predict: Annotated[
        str | None,
        typer.Option(
            metavar="MODULE:FUNCTION", help="Your function of one record, as infer:predict or src/infer.py:predict."
        ),
    ] = None,
    web_app: Annotated[
        str | None,
        typer.Option("--app", metavar="MODULE:APP", help="Or your WSGI or ASGI app, as app:app or 'app:create_app()'."),
    ] = None,
    path: Annotated[
        str | None, typer.Option(metavar="ROUTE", help="The route of --app to which each record is posted.")
    ] = None,
    header: Annotated[
        list[str] | None,
        typer.Option(metavar="'NAME: VALUE'", help="A header of those requests, such as Content-Type. Repeatable."),
    ] = None,
    project: Annotated[
        Path | None, typer.Option(metavar="DIR", help="The project's folder. Default: the working directory.")
    ] = None,
    include: Annotated[
        list[str] | None, typer.Option(metavar="PATTERN", help="Store files that would be left out. Repeatable.")
    ] = None,
    exclude: Annotated[list[str] | None, typer.Option(metavar="PATTERN", help="Leave files out. Repeatable.")] = None,
    member: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATTERN", help="Give a member only to these models. Repeatable. `none` disables all engines."
        ),
    ] = None,
    batched: Annotated[
        bool, typer.Option("--batched", help="The function takes several records, and returns a result for each.")
    ] = False,
    no_verify: Annotated[bool, typer.Option("--no-verify", help="Do not serve the folder to verify it.")] = False,
) -> None:
    """Save a project from its source: its code, its files, and the models that it calls.

    It imports and runs your code, and compares a server's results with those of your function.
    """
    from ensemblectl.saving.api import parse_headers
    from ensemblectl.saving.api import save as save_project

    if predict is None and web_app is None:
        raise typer.BadParameter("name your function with --predict, or your web app with --app")
    save_project(
        folder,
        member,
        data=data,
        predict=predict,
        app=web_app,
        path=path,
        headers=parse_headers(header or ()),
        batched=batched,
        verify=not no_verify,
        project=project,
        include=include or (),
        exclude=exclude or (),
    )


@app.command(rich_help_panel=_CREATE)
def init(
    files: Annotated[
        list[str],
        typer.Argument(
            metavar="FILES...",
            help="Model files, folders, globs, or URIs such as hf://, oci:// or models:/. Each model becomes a member.",
        ),
    ],
    name: Annotated[
        str | None, typer.Option(metavar="NAME", help="The ensemble's name. Default: the name of the files' folder.")
    ] = None,
    rule: Annotated[
        str,
        typer.Option(
            metavar="RULE",
            help="Combination rule, e.g. Mean, SoftVote, HardVote or Median.",
            rich_help_panel=OUTPUTS_PANEL,
        ),
    ] = "Mean",
    task: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[OUTPUT=]KIND",
            help="The kind of the main output, or of OUTPUT: multi-class, binary, multi-label, regression, "
            "mean-variance, variance, quantiles, segmentation, detection or embedding. A detail may follow a colon, as "
            "in binary:logits or quantiles:0.1,0.5,0.9. OUTPUT=label and OUTPUT=uncertainty add a derived output, and "
            "OUTPUT=skip leaves one out. Repeatable.",
            rich_help_panel=OUTPUTS_PANEL,
        ),
    ] = None,
    strict: Annotated[
        bool,
        typer.Option("--strict", help="Fail instead of guessing, and with --data unless all members match."),
    ] = False,
    classes: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[MEMBER=]A,B,...",
            help="Class names of the ensemble, or of MEMBER in that model's order. Repeatable.",
            rich_help_panel=OUTPUTS_PANEL,
        ),
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="A sample table with the input columns in training order, which gives their types, a NumPy file, or a "
            "folder of photos. The predictions for its rows are compared with those of the libraries.",
            rich_help_panel=DATA_PANEL,
        ),
    ] = None,
    no_verify: Annotated[
        bool,
        typer.Option(
            "--no-verify", help="With --data: do not serve the ensemble to verify it.", rich_help_panel=DATA_PANEL
        ),
    ] = False,
    explain: Annotated[
        bool,
        typer.Option(
            "--explain",
            help="Enable explanations, and store 100 rows of --data beside the manifest as their background.",
            rich_help_panel=DATA_PANEL,
        ),
    ] = False,
    labels: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN", help="The target column of --data, which is not an input.", rich_help_panel=DATA_PANEL
        ),
    ] = None,
    columns: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[MEMBER=]A,B,...",
            help="Input column names of all members, or of MEMBER, in the model's order. Repeatable.",
            rich_help_panel=DATA_PANEL,
        ),
    ] = None,
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    shape: Annotated[
        list[str] | None,
        _shape_option(
            "An input's shape without the batch axis, if no file records it; -1 is variable.", "--row-shape", _INPUTS
        ),
    ] = None,
    image: Annotated[
        str | None,
        typer.Option(
            "--image",
            "--image-size",
            metavar="N|any",
            help="Accept images of N x N pixels, or of any size, and preprocess them in the server.",
            rich_help_panel=_INPUTS,
        ),
    ] = None,
    normalize: Annotated[
        Normalization | None,
        typer.Option(
            case_sensitive=False,
            metavar="NAME",
            help=f"With --image: the pixel normalization used in training: {', '.join(Normalization)}. Default: from "
            "the preprocessor_config.json beside each model.",
            rich_help_panel=_INPUTS,
        ),
    ] = None,
    text: Annotated[
        bool,
        typer.Option(
            "--text",
            help="Accept text, and tokenize it in the server with the tokenizer.json beside each model.",
            rich_help_panel=_INPUTS,
        ),
    ] = False,
    allow_code: Annotated[
        bool,
        typer.Option(
            "--allow-code",
            help="Run Python members to inspect them, and set their `allowCode`.",
            rich_help_panel=_LOADING,
        ),
    ] = False,
    allow_pickle: Annotated[
        bool,
        typer.Option(
            "--allow-pickle",
            help="Load joblib and pickle files, which can run code, and set `allowPickle`.",
            rich_help_panel=_LOADING,
        ),
    ] = False,
    model: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="For an AutoGluon predictor: the model. Default: the best. For nnU-Net: the folds' checkpoint, such "
            "as checkpoint_best.pth.",
            rich_help_panel=_LOADING,
        ),
    ] = None,
    training_env: TrainingEnvOption = False,
    verbose: VerboseOption = False,
) -> None:
    """Generate an ensemble manifest from model files.

    Prints the manifest to stdout, with the members in the order given. The kind of each output comes from --task, the
    model's metadata, the last operators of its graph, or its outputs on synthetic inputs, in that order. Every guess
    and skipped file is reported on stderr, and with --verbose every decision. With --image, preprocessing graphs are
    written next to the manifest; no file is overwritten.

    [bold]Examples[/]

        ensemblectl init fold*.onnx > ensemble.yaml

        ensemblectl init models/ --name digits --rule SoftVote > ensemble.yaml

        ensemblectl init xgb.json lgb.txt net.onnx --data train.csv --labels price --strict > ensemble.yaml

        ensemblectl init unets/ --task segmentation --task mask=label > ensemble.yaml

        ensemblectl init scripted.pt --shape image=3,224,224

        ensemblectl init hf://Xenova/all-MiniLM-L6-v2/onnx/model.onnx > ensemble.yaml

        ensemblectl init resnet.onnx vit.onnx --image 224 --normalize imagenet > ensemble.yaml

        ensemblectl init resnet/ vit/ --image any > ensemble.yaml

        ensemblectl init distilbert/ roberta/ --text > ensemble.yaml

        ensemblectl init rerankers/ --text --shape text=2 > ensemble.yaml
    """
    from ensemblectl.data.items import is_item_data
    from ensemblectl.importing.init.background import add_background
    from ensemblectl.importing.init.decisions import Decisions
    from ensemblectl.importing.init.evidence import Hints
    from ensemblectl.importing.init.generate import ImageOptions, generate_manifest, parse_rule, report_decisions
    from ensemblectl.importing.init.inputs.sample_file import add_sample
    from ensemblectl.importing.init.outputs.scales import compare_scales
    from ensemblectl.util.manifests.guesses import record_guesses

    _check_image_options(image, normalize, text)
    images = None if image is None else ImageOptions(parse_image_size(image), normalize)
    _check_data_options(data, has_labels=labels is not None, explain=explain)
    text_format = _data_options("", decimal, encoding, None, resize=False).text_format
    hints = Hints(
        parse_rule(rule),
        parse_assignments("--task", task or []),
        parse_name_lists("--classes", classes or []),
        parse_name_lists("--columns", columns or []),
        allow_code=allow_code,
        allow_pickle=allow_pickle,
        model=model,
    )
    if data is not None and not is_item_data(data):
        hints = add_sample(hints, data, text_format, labels)
    shapes = parse_shapes(shape or [])
    if training_env:
        from ensemblectl.importing.init.training_versions import find_trained_models
        from ensemblectl.running.local.training.selection import use_training_environment

        use_training_environment(find_trained_models(files, allow_pickle=allow_pickle))

    decisions = Decisions()
    result = ["nothing was verified; run `ensemblectl verify MANIFEST --data ROWS`"]

    def verify(manifest: Manifest) -> None:
        if data is None or no_verify:
            return
        from ensemblectl.checking.verify.run import verify_new_manifest

        inspect = partial(compare_scales, hints, decisions)
        result[:] = verify_new_manifest(
            manifest, data, text_format, labels, strict=strict, allow_pickle=allow_pickle, inspect_outputs=inspect
        )
        report_decisions(decisions, strict=strict)

    def can_reduce_decoding(manifest: Manifest) -> bool:
        if data is None or no_verify:
            detail("JPEGs are decoded in full; --data PHOTOS checks whether they can be decoded at a reduced size")
            return False
        from ensemblectl.checking.verify.run import verify_new_decoding

        return verify_new_decoding(manifest, data)

    with summarize_messages("importing and checking the models", verbose=verbose):
        manifest = generate_manifest(
            files,
            name=name,
            hints=hints,
            shapes=shapes,
            images=images,
            text=text,
            strict=strict,
            verify=verify,
            can_reduce_decoding=can_reduce_decoding,
            add_background=partial(add_background, data=data, text_format=text_format) if explain and data else None,
        )
    note("\n".join(result))
    sys.stdout.write(record_guesses(manifest, decisions.guesses))


@app.command(rich_help_panel=_CREATE)
def export(
    repositories: Annotated[
        list[str],
        typer.Argument(
            metavar="MODELS...",
            help="Checkpoints (.safetensors, .pth, .ckpt), .keras files, folders of them, and Hugging Face models or "
            "PEFT adapters as folders or OWNER/NAME[@REVISION].",
        ),
    ],
    to: Annotated[
        Path, typer.Option("--to", "--out", metavar="FOLDER", help="Destination; each model is written to a subfolder.")
    ] = Path(),
    arch: Annotated[
        str | None,
        typer.Option(
            metavar="LIBRARY:NAME",
            help="The architecture of the checkpoints: timm:NAME, torchvision:NAME, or MODULE:FUNCTION, which is "
            "imported and called; MODULE may be a .py file. Default: the timm model that the file identifies.",
        ),
    ] = None,
    shape: Annotated[
        list[str] | None,
        _shape_option("An input's shape without the batch axis; -1 is variable. Repeatable.", "--row-shape"),
    ] = None,
    prefix: Annotated[
        str | None, typer.Option(metavar="KEY", help="Use only a checkpoint's weights below this key, e.g. model_ema.")
    ] = None,
    base: Annotated[
        str | None,
        typer.Option(metavar="MODEL", help="The base model of PEFT adapters. Default: from adapter_config.json."),
    ] = None,
) -> None:
    """Convert checkpoints, Keras files and Hugging Face models to ONNX, with the metadata that `init` reads.

    Takes up to a minute per model. Each export is validated against the original model. Code in a file or a repository
    is never run.

    [bold]Examples[/]

        ensemblectl export fold*.ckpt --arch timm:resnet50 --to models

        ensemblectl export fold*.pth --arch my_module:build --shape x=20 --to models

        ensemblectl export distilbert/distilbert-base-uncased-finetuned-sst-2-english --to models

        ensemblectl init models --text > ensemble.yaml

        ensemblectl export microsoft/resnet-50 google/vit-base-patch16-224 --to photos

        ensemblectl init photos --image any > ensemble.yaml
    """
    from ensemblectl.importing.export.run import export_models

    options = {"arch": arch, "shapes": parse_shapes(shape or []), "prefix": prefix, "base": base}
    export_models(repositories, to, options)


@app.command(rich_help_panel=_CREATE)
def verify(
    address: Annotated[
        str, typer.Argument(metavar="FILE|URL", help="The manifest, or with --expected the URL of a running ensemble.")
    ],
    data: Annotated[
        Path | None, typer.Option(help="Typical rows, in any format of `predict`. An ensemble from `save` has its own.")
    ] = None,
    expected: Annotated[
        str | None,
        typer.Option(
            metavar="PATH|URL",
            help="Your own predictions, in any form of `predict --save`, or a running ensemble.",
        ),
    ] = None,
    write: Annotated[
        bool,
        typer.Option("--write", help="Store a few rows beside the manifest, with which every replica checks itself."),
    ] = False,
    strict: Annotated[
        bool, typer.Option("--strict", help="Fail if anything is unverified or guessed, unless --expected covers it.")
    ] = False,
    allow_pickle: Annotated[
        bool,
        typer.Option("--allow-pickle", help="Compare a YOLO export with the .pt file beside it, which can run code."),
    ] = False,
    max_rows: Annotated[
        int,
        typer.Option(
            min=1,
            max=1_000_000,
            help="Verify a random sample of this size if there are more rows.",
            rich_help_panel=DATA_PANEL,
        ),
    ] = 1000,
    tolerance: Annotated[
        float | None,
        typer.Option(min=0, max=1, help="The largest difference that is no mismatch. Default: by precision."),
    ] = None,
    labels: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN", help="The target column of --data, which is not an input.", rich_help_panel=DATA_PANEL
        ),
    ] = None,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
    training_env: TrainingEnvOption = False,
    verbose: VerboseOption = False,
) -> None:
    """Compare the served predictions with your own, and with those of each member's library.

    Serves the ensemble on this machine, and runs the same rows through pandas and `predict_proba`, or through
    transformers. Only --expected or the results of `save` verify the whole ensemble, and they outrank the libraries. A
    mismatch makes the exit code 79. If a library cannot run, the exit code is 80.

    [bold]Examples[/]

        ensemblectl verify ensemble.yaml --data rows.csv

        ensemblectl verify ensemble.yaml --data rows.csv --write

        ensemblectl verify http://127.0.0.1:8000 --data rows.csv --expected notebook.csv
    """
    from ensemblectl.checking.verify.rows import RowSource
    from ensemblectl.checking.verify.run import VerifyOptions
    from ensemblectl.checking.verify.saved import read_saved_results
    from ensemblectl.cli.commands.verify import show_saved_verification, show_verification
    from ensemblectl.util.manifests.files import read_manifest

    is_url = "://" in address
    if data is None:
        needs_data = is_url or expected is not None or write or not Path(address).is_file()
        saved = None
        if not needs_data:
            _select_environment(Path(address), training_env)
            saved = read_saved_results(read_manifest(Path(address)).ensemble.spec)
        if saved is None:
            raise typer.BadParameter("is required, except to check the results that `save` stored", param_hint="--data")
        show_saved_verification(Path(address), saved, tolerance, output, strict=strict, verbose=verbose)
        return
    if is_url and expected is None:
        raise typer.BadParameter("is required with a URL, which gives no access to the models", param_hint="--expected")
    if is_url and write:
        raise typer.BadParameter("needs a manifest, and not a URL", param_hint="--write")
    source = RowSource(data, _data_options(columns, decimal, encoding, pixels, resize=resize), max_rows, labels)
    _select_environment(None if is_url else Path(address), training_env)
    options = VerifyOptions(source, expected, tolerance, write, strict, allow_pickle)
    show_verification(address, options, output, verbose=verbose)


@app.command(rich_help_panel=_SERVE)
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
    from ensemblectl.cli.commands.up import serve

    sample = _sample_file(data, columns, decimal, encoding, pixels, resize=resize)
    quick = not wait_for_profiles
    _select_environment(file, training_env)
    serve(file, host, port, profiles or [], verbose=verbose, quick=quick, watch=watch, data=sample, output=output)


@app.command(rich_help_panel=_TUNE)
def plan(
    file: ManifestArgument,
    profiles: ProfilesOption = None,
    measure: Annotated[
        bool, typer.Option("--measure", help="Benchmark the best three plans; `plan` and `up` then use the fastest.")
    ] = False,
    what_if: Annotated[
        str,
        typer.Option(
            metavar="devices=+NxTYPE",
            help="Plan with N more (+) or fewer (-) devices of a type. Separate several changes with commas.",
        ),
    ] = "",
    seconds: Annotated[
        float | None,
        typer.Option(
            "--seconds",
            "--time-limit",
            min=0,
            help="Time limit of the search, which then returns the best plan so far.",
        ),
    ] = None,
    html: Annotated[Path | None, _html_option("plan")] = None,
    data: SampleOption = None,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
    training_env: TrainingEnvOption = False,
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
    from ensemblectl.cli.commands.plan import show_plan

    change = parse_device_changes(what_if)
    if measure and change:
        raise typer.BadParameter("hypothetical devices cannot be measured; omit --measure", param_hint="--what-if")
    limit = math.inf if seconds is None else seconds
    sample = _sample_file(data, columns, decimal, encoding, pixels, resize=resize)
    _select_environment(file, training_env)
    show_plan(
        file, profiles or [], measure=measure, seconds=limit, change=change, page=html, data=sample, output=output
    )


@app.command(rich_help_panel=_TUNE)
def profile(
    file: ManifestArgument,
    profiles: ProfilesOption = None,
    refresh: Annotated[bool, typer.Option("--refresh", help="Ignore cached profiles and measure again.")] = False,
    pairs: Annotated[
        bool,
        typer.Option("--pairs", "--interference", help="Also measure the interference of members that share a device."),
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
    """Measure each member's latency and memory for every local device type and batch size.

    Results are cached under ~/.cache/ensembles (or $XDG_CACHE_HOME) and used by `plan` and `up`. JSON and YAML output
    consists of ModelProfile documents, which you can edit, add to a manifest or pass to --profiles.

    [bold]Examples[/]

        ensemblectl profile ensemble.yaml

        ensemblectl profile ensemble.yaml --data rows.csv

        ensemblectl profile ensemble.yaml --pairs

        ensemblectl profile ensemble.yaml --refresh -o yaml > profiles.yaml
    """
    from ensemblectl.cli.commands.profile import show_profiles

    sample = _sample_file(data, columns, decimal, encoding, pixels, resize=resize)
    _select_environment(file, training_env)
    show_profiles(file, profiles or [], refresh=refresh, pairs=pairs, data=sample, output=output)


@app.command(rich_help_panel=_SERVE)
def doctor(
    file: Annotated[
        Path | None, typer.Argument(metavar="[MANIFEST]", help="Also compare its engines with the reference models.")
    ] = None,
    serve: Annotated[
        bool,
        typer.Option(
            "--serve", help="Also serve a built-in ensemble on each GPU type, and compare its results with a CPU's."
        ),
    ] = False,
    output: OutputOption = OutputFormat.TABLE,
    training_env: TrainingEnvOption = False,
) -> None:
    """Check this machine's platform, GPU driver, libraries and shared memory.

    Prints a remedy for each problem, and exits with 1 if it found an error. Attach the output to a bug report.

    [bold]Examples[/]

        ensemblectl doctor

        ensemblectl doctor --serve

        ensemblectl doctor ensemble.yaml
    """
    from ensemblectl.cli.commands.doctor import run_doctor

    _select_environment(file, training_env)
    raise typer.Exit(run_doctor(file, output, serve=serve))


@app.command(rich_help_panel=_TUNE)
def partition(
    file: Annotated[Path, typer.Argument(metavar="FILE.onnx", help="The model.")],
    objective: Annotated[
        PartitionGoal,
        typer.Option(case_sensitive=False, help="Minimize latency, or memory on the first device within --latency-ms."),
    ] = PartitionGoal.LATENCY,
    latency_ms: Annotated[
        float | None, typer.Option("--latency-ms", min=0.001, help="Latency limit of a batch; required by Memory.")
    ] = None,
    devices: Annotated[
        str,
        typer.Option(
            metavar="A,B", help="Two devices: gpu, cpu, or names such as cpu0; list the one with less memory first."
        ),
    ] = "cpu,cpu",
    simulated_gpu: Annotated[
        str | None,
        typer.Option(
            "--simulated-gpu",
            metavar="COSTS",
            help="Simulate a GPU as the first device, e.g. speedup=8,LSTM=3,launchUs=8,latencyUs=15,gibPerSecond=12: "
            "the speedup over one core, overall and by operator type, and the cost of launches and copies.",
        ),
    ] = None,
    rows: Annotated[int, typer.Option("--rows", "--batch-size", min=1, max=65_536, help="Batch size.")] = 1,
    shape: Annotated[
        list[str] | None,
        _shape_option("An input's shape with the batch axis, if the model has variable dimensions.", "--batch-shape"),
    ] = None,
    html: Annotated[Path | None, _html_option("schedule")] = None,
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
    from ensemble_runtime.config import Partition, PartitionObjective
    from ensemblectl.checking.partition.run import partition_model
    from ensemblectl.cli.commands.partition import show_partition

    if objective is PartitionGoal.MEMORY and latency_ms is None:
        raise typer.BadParameter("objective Memory needs --latency-ms", param_hint="--objective")
    names = devices.split(",")
    if len(names) != 2:
        raise typer.BadParameter(f"got '{devices}', expected two, e.g. gpu,cpu", param_hint="--devices")
    target = Partition(objective=PartitionObjective[objective.name], latency_ms=latency_ms)
    shapes = parse_shapes(shape or [])
    report = partition_model(file, target, names, simulated=simulated_gpu, rows=rows, shapes=shapes)
    show_partition(file, report, html, output)


@app.command(rich_help_panel=_PREDICT)
def predict(
    address: AddressArgument,
    data: Annotated[
        Path,
        typer.Option(
            help="Input data: .npy, .npz, .csv, .tsv, .parquet, .json, .jsonl, a folder of images, or - for stdin. "
            "If a transform takes files: a file, a folder or a quoted glob."
        ),
    ],
    port: PortOption = 8000,
    rows: Annotated[int, typer.Option(min=1, max=65_536, help="Maximum rows per request.")] = 256,
    members: Annotated[
        bool, typer.Option("--members", help="Also return each member's outputs.", rich_help_panel=OUTPUTS_PANEL)
    ] = False,
    disagreement: Annotated[
        bool,
        typer.Option("--disagreement", help="Also return the members' disagreement.", rich_help_panel=OUTPUTS_PANEL),
    ] = False,
    include: IncludeOption = None,
    id_column: Annotated[
        str | None,
        typer.Option(
            "--id",
            metavar="COLUMN",
            help="A column to copy to the output. The server logs each row under its value.",
            rich_help_panel=OUTPUTS_PANEL,
        ),
    ] = None,
    explain: ExplainOption = False,
    explain_output: ExplainOutputOption = None,
    explain_class: ExplainClassOption = None,
    save: Annotated[
        Path | None,
        typer.Option(
            "--save",
            "--out",
            help="Write the outputs to a file instead of stdout: .npz, .npy, .csv, .tsv, .parquet, .json, .jsonl. "
            "Masks and other results that are files need a folder.",
            rich_help_panel=OUTPUTS_PANEL,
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

    A file that a transform rejects is listed and left out, and makes the exit code 3.

    [bold]Examples[/]

        ensemblectl predict ensemble.yaml --data images.npy

        ensemblectl predict http://127.0.0.1:8000 --data patients.csv --columns age,weight,height --save predictions.csv

        ensemblectl predict http://127.0.0.1:8000 --data photos/ --pixels 0-1 --resize -o json

        ensemblectl predict http://127.0.0.1:8000 --data rows.npz --members --save outputs.npz
    """
    from ensemblectl.cli.commands.predict import show_predictions
    from ensemblectl.running.predict.run import PredictOptions

    reading = _data_options(columns, decimal, encoding, pixels, resize=resize)
    parameters = {name: True for name, flag in (("return_members", members), ("disagreement", disagreement)) if flag}
    target = _choose_explanation(explain, explain_output, explain_class)
    prints_json = output is not OutputFormat.TABLE
    options = PredictOptions(reading, rows, parameters, include or (), save, id_column, target, prints_json)
    sys.exit(show_predictions(address, port, data, options, output))


@app.command(rich_help_panel=_PREDICT)
def score(
    file: ManifestArgument,
    data: Annotated[
        list[str],
        typer.Option(
            metavar="PATH|URL",
            help="A file, folder or quoted glob, local or in an object store, in any format of `predict`. Repeatable.",
        ),
    ],
    out: Annotated[str, typer.Option(metavar="PATH|URL", help="The output folder. An unfinished run in it resumes.")],
    ids: Annotated[
        list[str] | None,
        typer.Option(
            "--id",
            metavar="COLUMN",
            help="A column to copy to the output. Repeatable. Default: row numbers.",
            rich_help_panel=OUTPUTS_PANEL,
        ),
    ] = None,
    members: Annotated[
        bool, typer.Option("--members", help="Also write each member's outputs.", rich_help_panel=OUTPUTS_PANEL)
    ] = False,
    disagreement: Annotated[
        bool,
        typer.Option("--disagreement", help="Also write the members' disagreement.", rich_help_panel=OUTPUTS_PANEL),
    ] = False,
    include: IncludeOption = None,
    explain: ExplainOption = False,
    explain_output: ExplainOutputOption = None,
    explain_class: ExplainClassOption = None,
    file_format: Annotated[
        ScoreFormat,
        typer.Option(
            "--format", case_sensitive=False, help="Format of the output files.", rich_help_panel=OUTPUTS_PANEL
        ),
    ] = ScoreFormat.PARQUET,
    max_errors: Annotated[
        int, typer.Option(min=0, max=1_000_000, help="Stop after more than this many bad rows or corrupt images.")
    ] = 100,
    profiles: ProfilesOption = None,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    shard: Annotated[str | None, typer.Option(metavar="I/N", hidden=True)] = None,
    output: OutputOption = OutputFormat.TABLE,
    cluster: Annotated[bool, _job_option("Run as a Kubernetes Indexed Job, and follow it.", "--cluster")] = False,
    parallelism: Annotated[int | None, _job_option("Number of pods. Default: 1.", min=1, max=1000)] = None,
    cores: Annotated[int | None, _job_option("Cores per pod. Default: 2, or 4 per GPU.", min=1, max=1024)] = None,
    gpus: Annotated[int | None, _job_option("GPUs per pod. Default: 0, or 1 if required.", min=0, max=64)] = None,
    device_class: Annotated[
        str | None, _job_option("DeviceClass to claim the GPUs from. Default: NVIDIA's, on a cluster with only DRA.")
    ] = None,
    memory_mib: Annotated[
        int | None, _job_option("Memory per pod. Default: 2048, plus 2048 per core.", min=256, max=2**24)
    ] = None,
    queue: Annotated[str | None, _job_option("Kueue LocalQueue of the Job.")] = None,
    priority_class: Annotated[str | None, _job_option("PriorityClass of the pods.")] = None,
    secret: Annotated[str | None, _job_option("Secret with the credentials for --data and --out.")] = None,
    image: Annotated[
        str | None, _job_option("Runtime image. Default: the one that the operator uses.", "--image", "--runtime-image")
    ] = None,
    dry_run: Annotated[bool, _job_option("Print the Job instead of creating it.", "--dry-run")] = False,
    namespace: NamespaceOption = None,
    context: ContextOption = None,
    training_env: TrainingEnvOption = False,
) -> None:
    """Batch inference: run a whole dataset through an ensemble, and write the outputs to a folder.

    Plans for throughput, starts the runtime, streams the data through it, and stops. After an interruption, run the
    same command again. Bad rows are listed in _errors.jsonl in the output folder, and make the exit code 3.

    [bold]Examples[/]

        ensemblectl score ensemble.yaml --data 's3://bucket/rows/*.parquet' --id customer --out scores/

        ensemblectl score ensemble.yaml --data photos/ --disagreement --out scores/
    """
    from ensemblectl.cli.commands.score import score_locally
    from ensemblectl.running.score.options import ScoreOptions

    reading = _data_options(columns, decimal, encoding, pixels, resize=resize)
    target = _choose_explanation(explain, explain_output, explain_class)
    options = ScoreOptions(
        reading, tuple(ids or ()), members, disagreement, file_format, max_errors, tuple(include or ()), target
    )
    job = parallelism, cores, gpus, memory_mib, queue, priority_class, secret, image, device_class
    if cluster and training_env:
        raise typer.BadParameter("a Job runs the versions of its image; pass --image", param_hint="--training-env")
    if cluster:
        from ensemblectl.cli.commands.score_job import score_on_cluster
        from ensemblectl.running.score.cluster import ClusterOptions
        from ensemblectl.running.score.job import JobOptions

        where = ClusterOptions(JobOptions(parallelism or 1, *job[1:]), context, namespace, dry_run)
        sys.exit(score_on_cluster(file, options.to_args(), data, out, profiles or [], where, output))
    if dry_run or any(value is not None for value in (*job, namespace, context)):
        raise typer.BadParameter("the options of a Kubernetes Job require --cluster")
    _select_environment(file, training_env)
    sys.exit(score_locally(file, data, out, options=options, profiles=profiles or [], shard=shard, output=output))


@app.command(rich_help_panel=_TUNE)
def evaluate(
    file: ManifestArgument,
    data: Annotated[
        Path | None, typer.Option(help="Held-out data that no member was trained on, in any format of `predict`.")
    ] = None,
    log: Annotated[
        str | None,
        typer.Option(
            metavar="DIR",
            help="Instead of --data: the directory or URI of a prediction log. --labels is then a table "
            "with the columns `id` and `label`.",
        ),
    ] = None,
    baseline: Annotated[
        Path | None,
        typer.Option(
            metavar="MANIFEST",
            help="With --log: the manifest that served it. The evaluated ensemble predicts the logged requests, and is "
            "compared with the logged responses.",
        ),
    ] = None,
    labels: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN|FILE",
            help="The ground truth: a column of the data, several separated by commas, a file, or a folder of masks or "
            "YOLO labels. Without it, members are compared with the ensemble.",
        ),
    ] = None,
    metric: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="The metric that ranks members and that weights optimize, e.g. auc, logLoss or mae. Default: by the "
            "output's kind.",
        ),
    ] = None,
    target: Annotated[
        str | None,
        typer.Option(
            metavar="OUTPUT", help="The output to evaluate. Default: the first with class scores, or else the first."
        ),
    ] = None,
    profiles: ProfilesOption = None,
    html: Annotated[Path | None, _html_option("evaluation")] = None,
    agreement: Annotated[
        float | None,
        typer.Option(
            min=0.51,
            max=0.9999,
            help="Find a cascade that returns the full ensemble's class for this share of rows, e.g. 0.995. Default: "
            "the manifest's `combination.cascade.agreement`. For scans: the Dice that each case must reach.",
        ),
    ] = None,
    write: Annotated[
        bool,
        typer.Option(
            "--write", help="Write the cascade to the manifest, and the weights if they are significantly better."
        ),
    ] = False,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
    training_env: TrainingEnvOption = False,
) -> None:
    """Measure the accuracy of each member, and of the ensemble without it, on held-out data.

    Serves the ensemble temporarily and sends it the rows. Also finds the subsets with the best score for their planned
    device time and, with labels, fits member weights and scores them on rows that were not used for fitting.

    [bold]Examples[/]

        ensemblectl evaluate ensemble.yaml --data patients.csv --labels diagnosis

        ensemblectl evaluate ensemble.yaml --data images.npy --labels classes.npy --html report.html

        ensemblectl evaluate ensemble.yaml --data rows.npz --labels y --write

        ensemblectl evaluate ensemble.yaml --data rows.npz --agreement 0.995 --write

        ensemblectl evaluate ensemble.yaml --log predictions --labels labels.csv --write
    """
    from ensemblectl.checking.evaluate.ensemble import EvaluateOptions, has_tunable_cascade
    from ensemblectl.cli.commands.evaluate import show_evaluation

    source = data or log
    if source is None or (data and log):
        raise typer.BadParameter("requires exactly one of them", param_hint="--data or --log")
    if baseline is not None and not log:
        raise typer.BadParameter("requires --log", param_hint="--baseline")
    if log and labels is None and baseline is None:
        raise typer.BadParameter(
            "requires --labels, a table of request IDs and labels, or --baseline", param_hint="--log"
        )
    if write and labels is None and agreement is None and not has_tunable_cascade(file):
        raise typer.BadParameter(
            "requires --labels to fit weights, or --agreement to find a cascade", param_hint="--write"
        )
    reading = _data_options(columns, decimal, encoding, pixels, resize=resize)
    options = EvaluateOptions(source, labels, reading, profiles or [], agreement, metric, target, write, baseline)
    _select_environment(file, training_env)
    show_evaluation(file, options, html, output)


@app.command(rich_help_panel=_TUNE)
def optimize(
    file: ManifestArgument,
    data: Annotated[Path, typer.Option(help="Typical inputs, in any format of `predict`.")],
    labels: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN|FILE", help="The ground truth, as for `evaluate`. Rejects a significantly worse score."
        ),
    ] = None,
    target: Annotated[str | None, typer.Option(metavar="OUTPUT", help="The output that the labels belong to.")] = None,
    agreement: Annotated[
        float, typer.Option(min=0.51, max=0.9999, help="The share of rows that must agree with FP32.")
    ] = 0.995,
    tolerance: Annotated[
        float,
        typer.Option(
            min=1e-6, max=0.5, help="How far values, embeddings, masks and boxes may differ in a row that agrees."
        ),
    ] = 0.01,
    max_rows: Annotated[
        int | None, typer.Option(min=1, help="Use up to this many rows. Default: those that take a few minutes.")
    ] = None,
    search: Annotated[
        str | None,
        typer.Option(
            metavar="PARTS",
            help="What to search together, within one agreement: `all`, or some of `precisions`, `members` (to drop) "
            "and `cascade`, separated by commas. Default: only precisions.",
        ),
    ] = None,
    write: Annotated[
        bool,
        typer.Option("--write", help="Write the result to the manifest. With --search, also update its samples."),
    ] = False,
    html: Annotated[Path | None, _html_option("result")] = None,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
    training_env: TrainingEnvOption = False,
) -> None:
    """Find the cheapest way to serve that still agrees with FP32.

    Tries BF16, FP16 and calibrated INT8 for each member, and with --search also fewer members and a cascade. Tests the
    combined output on held-out rows, with 95% confidence. The members' outputs are kept, so another target is fast.
    Precisions or a cascade that --search excludes stay as they are, and count against the agreement.

    [bold]Examples[/]

        ensemblectl optimize ensemble.yaml --data sample.npz --search all --agreement 0.99 --write

        ensemblectl optimize photos.yaml --data photos/ --labels classes.csv --search precisions,cascade
    """
    from ensemblectl.checking.optimize.run import OptimizeOptions
    from ensemblectl.cli.commands.optimize import show_optimization

    reading = _data_options(columns, decimal, encoding, pixels, resize=resize)
    options = OptimizeOptions(data, labels, target, reading, agreement, tolerance, max_rows, _parse_search(search))
    _select_environment(file, training_env)
    show_optimization(file, options, html, output, write=write)


def _parse_search(text: str | None) -> frozenset[SearchPart] | None:
    if text is None:
        return None
    if text.strip().lower() == "all":
        return frozenset(SearchPart)
    try:
        return frozenset(SearchPart(name.strip().lower()) for name in text.split(","))
    except ValueError:
        expected = f"all, or some of {', '.join(SearchPart)}, separated by commas"
        raise typer.BadParameter(f"got '{text}', expected {expected}", param_hint="--search") from None


@app.command(rich_help_panel=_TUNE)
def bench(
    address: AddressArgument,
    port: PortOption = 8000,
    connections: Annotated[
        int, typer.Option("--connections", "-c", min=1, max=4096, help="Concurrent connections.")
    ] = 16,
    rows: Annotated[int, typer.Option("--rows", "-r", min=1, max=65_536, help="Rows per request.")] = 1,
    seconds: Annotated[
        float, typer.Option("--seconds", "-s", min=0.1, max=3600, help="Duration of the measurement.")
    ] = 5.0,
    data: Annotated[
        Path | None, typer.Option(help="Rows or files of which the first few are sent in turn. Default: random rows.")
    ] = None,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Run a load test against a running ensemble, and report throughput and latency.

    Each connection sends its next request after the previous response. A warm-up of a fifth of the
    duration comes first. The load generator competes for CPU with a server on the same machine, so compare only results
    with the same machine, connections and rows.

    [bold]Examples[/]

        ensemblectl bench http://127.0.0.1:8000

        ensemblectl bench http://127.0.0.1:8000 -c 8 -r 64 -s 10 -o json
    """
    from ensemblectl.cli.commands.bench import run_bench

    run_bench(address, port, connections=connections, rows=rows, seconds=seconds, data=data, output=output)


@app.command(rich_help_panel=_CLUSTER)
def push(
    file: ManifestArgument,
    destination: Annotated[
        str,
        typer.Argument(
            metavar="DESTINATION", help="A folder in s3://, gs:// or az://, or a repository as oci://HOST/REPOSITORY."
        ),
    ],
    secret: Annotated[
        str | None, typer.Option(metavar="NAME", help="The Secret with which pods download from the destination.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="List the files, and upload nothing.")] = False,
    discard_writes: Annotated[
        bool, typer.Option("--discard-writes", help="Accept that files which saved functions write end with their pod.")
    ] = False,
    build_image: Annotated[
        str | None,
        typer.Option(
            metavar="REF",
            help="Build an image with the versions of training, check it, and push it to this repository.",
            rich_help_panel=_IMAGE,
        ),
    ] = None,
    image: Annotated[
        str | None, typer.Option(metavar="REF", help="Serve with this existing image.", rich_help_panel=_IMAGE)
    ] = None,
    build_context: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR", help="Only write the image's build context, and upload nothing.", rich_help_panel=_IMAGE
        ),
    ] = None,
    builder: Annotated[
        ImageBuilder | None,
        typer.Option(help="The program that builds the image. Default: the first that works.", rich_help_panel=_IMAGE),
    ] = None,
    base_image: Annotated[
        str | None,
        typer.Option(
            metavar="REF",
            help="A Debian-based image with the needed Python. Default: Docker Hub's python.",
            rich_help_panel=_IMAGE,
        ),
    ] = None,
    platform: Annotated[
        ImagePlatform | None,
        typer.Option(help="The platform of the cluster's nodes. Default: linux/amd64.", rich_help_panel=_IMAGE),
    ] = None,
    variant: Annotated[
        ImageVariant | None,
        typer.Option(
            help="The runtime image whose packages to include, or that --image is like. Default: from the pins.",
            rich_help_panel=_IMAGE,
        ),
    ] = None,
) -> None:
    """Upload the local files of an ensemble, and print its manifest for a cluster.

    Files are stored by digest and never overwritten, so earlier revisions keep working. The local manifest is not
    changed. After a failure, run the same command again.

    [bold]Examples[/]

        ensemblectl push ensemble.yaml s3://models/churn --secret reader | kubectl apply -f -

        ensemblectl push ensemble.yaml oci://registry.example.com/models/churn > deploy/churn.yaml
    """
    from ensemblectl.cli.commands.push import push_ensemble
    from ensemblectl.cluster.push.images.selection import ImageOptions

    images = ImageOptions(image, build_image, build_context, builder, base_image, platform, variant)
    push_ensemble(file, destination, images, secret=secret, dry_run=dry_run, discards_writes=discard_writes)


def status(
    name: Annotated[str | None, typer.Argument(metavar="[NAME]", help="The ensemble's name. Default: all.")] = None,
    namespace: NamespaceOption = None,
    context: ContextOption = None,
    output: OutputOption = OutputFormat.TABLE,
    *,
    all_namespaces: Annotated[
        bool, typer.Option("--all-namespaces", "-A", help="List the ensembles of all namespaces.")
    ] = False,
) -> None:
    """Show the status of ensembles in a cluster: conditions, devices, predicted and observed rate, last failure.

    [bold]Examples[/]

        ensemblectl status -A

        ensemblectl status digits -n vision -o json
    """
    from ensemblectl.cli.commands.status import show_fleet_status, show_status
    from ensemblectl.clients.cluster import connect

    if all_namespaces and name is not None:
        raise typer.BadParameter("expected either a name or --all-namespaces")
    cluster = connect(context, namespace)
    if all_namespaces:
        show_fleet_status(cluster, output)
    else:
        show_status(cluster, name, output)


def inventory(context: ContextOption = None, output: OutputOption = OutputFormat.TABLE) -> None:
    """Show the devices of every node, the ensembles that hold them, and why any are unavailable.

    Requires permission to list nodes, and pods in all namespaces. A static inventory is ignored.
    """
    from ensemblectl.cli.commands.inventory import show_inventory
    from ensemblectl.clients.cluster import connect

    show_inventory(connect(context, None), output)


def explain(
    name: NameArgument,
    namespace: NamespaceOption = None,
    context: ContextOption = None,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Explain the plan of a deployed ensemble, and why it is pending or unhealthy."""
    from ensemblectl.cli.commands.explain import show_explanation
    from ensemblectl.clients.cluster import connect

    show_explanation(connect(context, namespace), name, output)


def restart(name: NameArgument, namespace: NamespaceOption = None, context: ContextOption = None) -> None:
    """Recreate the pods of an ensemble, like `kubectl rollout restart`; new pods start first if capacity allows.

    [bold]Example[/]

        ensemblectl restart digits && kubectl wait ie/digits --for=condition=UpToDate --timeout=10m
    """
    from ensemblectl.clients.cluster import connect

    connect(context, namespace).restart(name)
    typer.echo(f"restarting {name}", err=True)


def upgrade(
    names: Annotated[list[str] | None, typer.Argument(help="The ensembles to upgrade.", show_default=False)] = None,
    *,
    everything: Annotated[bool, typer.Option("--all", help="Upgrade all ensembles of the namespace.")] = False,
    all_namespaces: Annotated[
        bool, typer.Option("--all-namespaces", "-A", help="Upgrade all ensembles of the cluster.")
    ] = False,
    max_concurrent: Annotated[int, typer.Option(min=1, max=1000, help="Ensembles to upgrade at a time.")] = 2,
    timeout: Annotated[int, typer.Option(min=1, max=86_400, help="Seconds to wait without any progress.")] = 3600,
    namespace: NamespaceOption = None,
    context: ContextOption = None,
) -> None:
    """Roll out the operator's default runtime image to ensembles that run another; a failed rollout is rolled back.

    [bold]Example[/]

        ensemblectl upgrade digits && ensemblectl upgrade --all-namespaces
    """
    from ensemblectl.cli.commands.upgrade import upgrade_ensembles
    from ensemblectl.clients.cluster import connect

    if bool(names) == (everything or all_namespaces):
        raise typer.BadParameter("expected either names, or --all or --all-namespaces")
    cluster = connect(context, namespace)
    upgrade_ensembles(cluster, names or (), all_namespaces=all_namespaces, limit=max_concurrent, timeout=timeout)


def promote(name: NameArgument, namespace: NamespaceOption = None, context: ContextOption = None) -> None:
    """Serve a changed member whatever its analysis says, also after the analysis has rolled it back.

    [bold]Example[/]

        ensemblectl status digits && ensemblectl promote digits
    """
    from ensemblectl.clients.cluster import connect

    typer.echo(f"promoting version {connect(context, namespace).decide_rollout(name, 'promote')} of {name}", err=True)


def abort(name: NameArgument, namespace: NamespaceOption = None, context: ContextOption = None) -> None:
    """Roll back an unfinished rollout; the previous version serves until the spec changes.

    [bold]Example[/]

        ensemblectl abort digits
    """
    from ensemblectl.clients.cluster import connect

    typer.echo(f"aborting version {connect(context, namespace).decide_rollout(name, 'abort')} of {name}", err=True)


def add_cluster_commands(app: typer.Typer) -> None:
    """Register the cluster commands, which `ensemblectl` and `kubectl ensemble` share, after all others."""
    for command in (status, inventory, explain, restart, upgrade, promote, abort):
        app.command(rich_help_panel=_CLUSTER)(command)
    reflow_help(app)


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
