"""`ensemblectl export`, which converts checkpoints to ONNX."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from ensemblectl.cli.options import parse_shapes, shape_option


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
        shape_option("An input's shape without the batch axis; -1 is variable. Repeatable.", "--row-shape"),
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
