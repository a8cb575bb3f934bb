"""The options that several commands share, and their parsers. Imported for `--help`, so it must stay light."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ensemble_runtime.errors import ManifestError
from ensemblectl.cli.output import OutputFormat, check_html_path
from ensemblectl.util.choices import PixelRange

if TYPE_CHECKING:
    from ensemblectl.clients.gateway.explanations import ExplanationTarget
    from ensemblectl.data.inputs import DataOptions
    from ensemblectl.data.sample import SampleFile


# The groups of options that several commands have in `--help`.
DATA_PANEL = "Reading the data"
OUTPUTS_PANEL = "Outputs"


ManifestArgument = Annotated[
    Path, typer.Argument(metavar="FILE", help="The manifest: a YAML file with an InferenceEnsemble.")
]
AddressArgument = Annotated[
    str,
    typer.Argument(
        metavar="FILE|URL",
        help="The server's URL, http://HOST:PORT or http://HOST:PORT/v2/models/NAME; or the manifest of an ensemble "
        "that runs on this machine at --port.",
    ),
]
ProfilesOption = Annotated[
    list[Path] | None,
    typer.Option("--profiles", metavar="FILE", help="A file with additional ModelProfiles. Repeatable."),
]
SampleOption = Annotated[
    Path | None,
    typer.Option("--data", help="Typical rows to profile on, in any format of `predict`. Default: synthetic rows."),
]
ColumnsOption = Annotated[
    str,
    typer.Option(
        metavar="A,B,...",
        help="Table columns to use, in the model's order. Default: match by name.",
        rich_help_panel=DATA_PANEL,
    ),
]
DecimalOption = Annotated[
    str | None,
    typer.Option(
        metavar=".|,", help="Decimal mark of a CSV or TSV file. Default: detected.", rich_help_panel=DATA_PANEL
    ),
]
EncodingOption = Annotated[
    str | None,
    typer.Option(help="Encoding of a text file that is not Unicode, e.g. cp1252.", rich_help_panel=DATA_PANEL),
]
PixelsOption = Annotated[
    PixelRange | None,
    typer.Option(
        "--pixels",
        case_sensitive=False,
        help="Pixel range of images for an ensemble with a float input.",
        rich_help_panel=DATA_PANEL,
    ),
]
TrainingEnvOption = Annotated[
    bool,
    typer.Option(
        "--training-env",
        help="Run the models with the library versions of their training, in a cached environment that uv builds.",
    ),
]
ResizeOption = Annotated[
    bool, typer.Option("--resize", help="Resize images to the ensemble's input size.", rich_help_panel=DATA_PANEL)
]
ExplainOption = Annotated[
    bool,
    typer.Option("--explain", help="Add the Shapley value of each column.", rich_help_panel=OUTPUTS_PANEL),
]
ExplainOutputOption = Annotated[
    str | None,
    typer.Option(metavar="NAME", help="The output to explain. Default: the first.", rich_help_panel=OUTPUTS_PANEL),
]
ExplainClassOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="The class to explain. Default: the positive or else the predicted one.",
        rich_help_panel=OUTPUTS_PANEL,
    ),
]
IncludeOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="OUTPUT",
        help="Also return an output that is computed only on request. Repeatable.",
        rich_help_panel=OUTPUTS_PANEL,
    ),
]
VerboseOption = Annotated[bool, typer.Option("--verbose", "-v", help="Also show each step, decision and comparison.")]
PortOption = Annotated[int, typer.Option("--port", min=1, max=65_535, help="HTTP port of the local server.")]
OutputOption = Annotated[
    OutputFormat,
    typer.Option("--output", "--output-format", "-o", metavar="FORMAT", help="Format of stdout: table, json or yaml."),
]
NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The ensemble's name.")]
NamespaceOption = Annotated[
    str | None, typer.Option("--namespace", "-n", help="Kubernetes namespace. Default: the context's namespace.")
]
ContextOption = Annotated[str | None, typer.Option(help="Kubeconfig context. Default: the current context.")]


def parse_shapes(texts: Sequence[str]) -> dict[str, tuple[int, ...]]:
    """Parse values such as `x=1,64,256` into a shape per input.

    Raises:
        ManifestError: A value is malformed.
    """
    shapes = {}
    for text in texts:
        name, _, sizes = text.partition("=")
        try:
            shapes[name] = tuple(int(size) for size in sizes.split(",") if size)
        except ValueError:
            raise ManifestError(f"--shape: got '{text}', expected e.g. x=1,64,256") from None
    return shapes


def html_option(subject: str) -> Any:
    """Declare `--html` for a command that reports on `subject`."""
    return typer.Option(callback=check_html_path, help=f"Also write the {subject} as an HTML report with charts.")


def shape_option(text: str, alias: str, panel: str | None = None) -> Any:
    """Declare `--shape`, whose values `parse_shapes` reads."""
    return typer.Option("--shape", alias, metavar="INPUT=N,N", help=text, rich_help_panel=panel)


def parse_sample_options(
    data: Path | None,
    columns: str,
    decimal: str | None,
    encoding: str | None,
    pixels: PixelRange | None,
    *,
    resize: bool,
) -> SampleFile | None:
    """Return the file of `--data` with the options that describe it, or None if there is none."""
    if data is None:
        if any((columns, decimal, encoding, pixels, resize)):
            raise typer.BadParameter("is required by the options that describe a data file", param_hint="--data")
        return None
    from ensemblectl.data.sample import SampleFile

    return SampleFile(data, parse_data_options(columns, decimal, encoding, pixels, resize=resize))


def parse_data_options(
    columns: str, decimal: str | None, encoding: str | None, pixels: PixelRange | None, *, resize: bool
) -> DataOptions:
    """Validate and collect the options that describe a data file."""
    from ensemblectl.data.files import TextFormat
    from ensemblectl.data.inputs import DataOptions

    if decimal not in (None, ".", ","):
        raise typer.BadParameter(f"got '{decimal}', expected . or ,", param_hint="--decimal")
    chosen = tuple(name.strip() for name in columns.split(",") if name.strip())
    return DataOptions(chosen, TextFormat(encoding, decimal), pixels, resize)


def parse_explanation_options(explain: bool, output: str | None, class_name: str | None) -> ExplanationTarget | None:
    """Return what to explain, or None if no option requests an explanation."""
    from ensemblectl.clients.gateway.explanations import ExplanationTarget

    is_requested = explain or output is not None or class_name is not None
    return ExplanationTarget(output, class_name) if is_requested else None


def select_environment(manifest: Path | None, training_env: bool) -> None:
    """Apply --training-env, before any process of the runtime starts."""
    if not training_env:
        return
    if manifest is None:
        raise typer.BadParameter("needs a manifest", param_hint="--training-env")
    from ensemblectl.running.local.training.selection import list_trained_models, use_training_environment
    from ensemblectl.util.manifests.files import read_manifest

    use_training_environment(list_trained_models(read_manifest(manifest, to_evaluate=True).ensemble.spec))
