"""`ensemblectl push`, which uploads an ensemble's files, and prints its manifest for a cluster."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ensemblectl.cli.options import ManifestArgument
from ensemblectl.util.choices import ImageBuilder, ImagePlatform, ImageVariant

if TYPE_CHECKING:
    from ensemblectl.cluster.push.images.selection import ImageOptions

_IMAGE = "Runtime image"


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
    from ensemblectl.cluster.push.images.selection import ImageOptions
    from ensemblectl.cluster.push.run import push_ensemble

    images = ImageOptions(image, build_image, build_context, builder, base_image, platform, variant)
    destination = _check_arguments(destination, secret)
    _check_image_options(images, dry_run=dry_run)
    push_ensemble(
        file,
        destination,
        images,
        secret=secret,
        dry_run=dry_run,
        discards_writes=discard_writes,
        write=sys.stdout.write,
    )


def _check_arguments(destination: str, secret: str | None) -> str:
    """Validate the arguments, and return the normalized destination."""
    from pydantic import TypeAdapter, ValidationError

    from ensemble_runtime.config.base import ObjectName
    from ensemblectl.cluster.push.destination import parse_destination

    try:
        TypeAdapter(ObjectName | None).validate_python(secret)
    except ValidationError:
        raise typer.BadParameter("expected the name of a Kubernetes Secret", param_hint="--secret") from None
    try:
        return parse_destination(destination)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="DESTINATION") from None


def _check_image_options(images: ImageOptions, *, dry_run: bool) -> None:
    modes = (images.image, images.build_image, images.build_context)
    if sum(mode is not None for mode in modes) > 1:
        raise typer.BadParameter("pass only one of --image, --build-image and --build-context")
    if dry_run and images.build_context:
        raise typer.BadParameter("--build-context uploads nothing; remove --dry-run")
    if (images.builder or images.platform) and not images.build_image:
        raise typer.BadParameter("--builder and --platform need --build-image")
    if images.base_image and not (images.build_image or images.build_context):
        raise typer.BadParameter("--base-image needs --build-image or --build-context")
    if images.variant and not any(modes):
        raise typer.BadParameter("--variant needs --image, --build-image or --build-context")
    _check_references(images)


def _check_references(images: ImageOptions) -> None:
    from pydantic import TypeAdapter, ValidationError

    from ensemble_operator.api.placement import Image
    from ensemblectl.cluster.push.images.builder import parse_reference

    for option, reference in (("--image", images.image), ("--base-image", images.base_image)):
        try:
            TypeAdapter(Image | None).validate_python(reference)
        except ValidationError:
            raise typer.BadParameter("expected the name of a container image", param_hint=option) from None
    if images.build_image is not None:
        try:
            parse_reference(images.build_image)
        except ValueError as error:
            raise typer.BadParameter(str(error), param_hint="--build-image") from None
