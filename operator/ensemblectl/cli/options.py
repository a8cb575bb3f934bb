"""Arguments, options and value parsers of the commands. Imported for `--help`, so it must stay light."""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from ensemble_runtime.errors import ManifestError
from ensemblectl.cli.output import OutputFormat
from ensemblectl.util.choices import PixelRange

_MAX_IMAGE_SIZE = 8192

# The groups of options that several commands have in `--help`.
DATA_PANEL = "Reading the data"
OUTPUTS_PANEL = "Outputs"


class PartitionGoal(StrEnum):
    """Mirror of `config.PartitionObjective`, which is too slow to import for `--help`."""

    LATENCY = "Latency"
    MEMORY = "Memory"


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


def parse_device_changes(text: str) -> dict[str, int]:
    """Parse `devices=+2xA100,-1xT4` into a count per device type."""
    matches = [re.fullmatch(r"([+-]\d{1,4})x(\S+)", part) for part in text.removeprefix("devices=").split(",") if part]
    if text and (not text.startswith("devices=") or not matches or not all(matches)):
        raise typer.BadParameter(f"got '{text}', expected e.g. devices=+2xA100,-1xT4", param_hint="--what-if")
    return {match[2]: int(match[1]) for match in matches if match}


def parse_image_size(text: str) -> int:
    """Parse the height and width of images; `any` gives -1."""
    if text.lower() == "any":
        return -1
    if not re.fullmatch(r"\d{1,4}", text) or not 1 <= int(text) <= _MAX_IMAGE_SIZE:
        raise typer.BadParameter(f"got '{text}', expected 1 to {_MAX_IMAGE_SIZE}, or any", param_hint="--image")
    return int(text)


def parse_assignments(option: str, texts: Sequence[str]) -> dict[str, str]:
    """Parse the values of a repeated `[NAME=]VALUE` option; a value without a name has the key ""."""
    values: dict[str, str] = {}
    for text in texts:
        match = re.fullmatch(r"(?:([^=,]+)(?<!:axis)=)?(.+)", text.strip(), re.DOTALL)
        name = (match[1] or "").strip() if match else ""
        if match is None or name in values:
            raise typer.BadParameter(f"got '{text}', expected at most one value for each name", param_hint=option)
        values[name] = match[2].strip()
    return values


def parse_name_lists(option: str, texts: Sequence[str]) -> dict[str, tuple[str, ...]]:
    """Parse the values of a repeated `[MEMBER=]A,B,...` option."""
    lists = {key: tuple(map(str.strip, text.split(","))) for key, text in parse_assignments(option, texts).items()}
    for names in lists.values():
        if not all(names) or len(set(names)) < len(names):
            raise typer.BadParameter(f"got '{','.join(names)}', expected distinct names", param_hint=option)
    return lists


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
