"""Lets the terminal break the lines of `--help`. Typer would keep those of the docstrings too."""

from __future__ import annotations

import inspect

import typer


def reflow_help(app: typer.Typer) -> None:
    """Give each registered command its docstring as help, with one line for each paragraph and each example."""
    for command in app.registered_commands:
        text = ""
        for paragraph in (inspect.getdoc(command.callback) or "").split("\n\n"):
            is_example = paragraph.startswith(" ")
            text += f"\n  {paragraph.strip()}" if is_example else f"\n\n{' '.join(paragraph.split())}"
        command.help = text.strip()
