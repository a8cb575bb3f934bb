"""`ensemblectl init`, which generates a manifest from model files."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ensemblectl.cli.options import (
    DATA_PANEL,
    OUTPUTS_PANEL,
    DecimalOption,
    EncodingOption,
    TrainingEnvOption,
    VerboseOption,
    parse_data_options,
    parse_shapes,
    shape_option,
)
from ensemblectl.util.choices import Normalization
from ensemblectl.util.messages import detail, note, summarize_messages

if TYPE_CHECKING:
    from ensemble_operator.api.manifest import Manifest

_INPUTS = "Images, text and other tensors"
_LOADING = "Loading the models"
_MAX_IMAGE_SIZE = 8192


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
        shape_option(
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
    from ensemblectl.importing.init.generate import ImageInputOptions, generate_manifest, parse_rule, report_decisions
    from ensemblectl.importing.init.inputs.sample_file import add_sample
    from ensemblectl.importing.init.outputs.scales import compare_scales
    from ensemblectl.util.manifests.guesses import record_guesses

    _check_image_options(image, normalize, text)
    images = None if image is None else ImageInputOptions(_parse_image_size(image), normalize)
    _check_data_options(data, has_labels=labels is not None, explain=explain)
    text_format = parse_data_options("", decimal, encoding, None, resize=False).text_format
    combination_rule = parse_rule(rule)
    tasks = _parse_assignments("--task", task or [])
    class_names = _parse_name_lists("--classes", classes or [])
    column_names = _parse_name_lists("--columns", columns or [])
    hints = Hints(
        combination_rule,
        tasks,
        class_names,
        column_names,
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


def _parse_image_size(text: str) -> int:
    """Parse the height and width of images; `any` gives -1."""
    if text.lower() == "any":
        return -1
    if not re.fullmatch(r"\d{1,4}", text) or not 1 <= int(text) <= _MAX_IMAGE_SIZE:
        raise typer.BadParameter(f"got '{text}', expected 1 to {_MAX_IMAGE_SIZE}, or any", param_hint="--image")
    return int(text)


def _parse_assignments(option: str, texts: Sequence[str]) -> dict[str, str]:
    """Parse the values of a repeated `[NAME=]VALUE` option; a value without a name has the key ""."""
    values: dict[str, str] = {}
    for text in texts:
        match = re.fullmatch(r"(?:([^=,]+)(?<!:axis)=)?(.+)", text.strip(), re.DOTALL)
        name = (match[1] or "").strip() if match else ""
        if match is None or name in values:
            raise typer.BadParameter(f"got '{text}', expected at most one value for each name", param_hint=option)
        values[name] = match[2].strip()
    return values


def _parse_name_lists(option: str, texts: Sequence[str]) -> dict[str, tuple[str, ...]]:
    """Parse the values of a repeated `[MEMBER=]A,B,...` option."""
    lists = {key: tuple(map(str.strip, text.split(","))) for key, text in _parse_assignments(option, texts).items()}
    for names in lists.values():
        if not all(names) or len(set(names)) < len(names):
            raise typer.BadParameter(f"got '{','.join(names)}', expected distinct names", param_hint=option)
    return lists
