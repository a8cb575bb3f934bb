"""`ensemblectl save`, which saves a project from its source."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

_APP_PANEL = "Web apps"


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
        str | None,
        typer.Option(
            metavar="ROUTE", help="The route of --app to which each record is posted.", rich_help_panel=_APP_PANEL
        ),
    ] = None,
    method: Annotated[
        str | None,
        typer.Option(
            metavar="GET|POST", help="GET sends each record as the query. Default: POST.", rich_help_panel=_APP_PANEL
        ),
    ] = None,
    header: Annotated[
        list[str] | None,
        typer.Option(
            metavar="'NAME: VALUE'",
            help="A header of those requests, such as Content-Type. Repeatable.",
            rich_help_panel=_APP_PANEL,
        ),
    ] = None,
    workers: Annotated[
        str | None,
        typer.Option(
            metavar="N|auto",
            help="The processes of --app; `auto` if it keeps no state. Default: as in gunicorn.conf.py, or 1.",
            rich_help_panel=_APP_PANEL,
        ),
    ] = None,
    threads: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="The threads of each, for a WSGI app. Default: as in gunicorn.conf.py, or 1.",
            rich_help_panel=_APP_PANEL,
        ),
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
        method=method,
        headers=parse_headers(header or ()),
        workers=workers,
        threads=threads,
        batched=batched,
        verify=not no_verify,
        project=project,
        include=include or (),
        exclude=exclude or (),
    )
