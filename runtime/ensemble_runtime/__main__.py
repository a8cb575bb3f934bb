"""The `ensemble-runtime` command: parses and runs the subcommands of `commands.table` and of plug-ins."""

from __future__ import annotations

import argparse
import json
import os
import pkgutil
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from importlib.metadata import version
from pathlib import Path
from types import NoneType
from typing import Any, TextIO

from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from ensemble_runtime.commands.base import CACHE, Command, parse_request
from ensemble_runtime.commands.table import BUILT_IN_COMMANDS, PLUGIN_COMMANDS
from ensemble_runtime.errors import EnsembleError, ManifestError
from ensemble_runtime.util import termination_message as report
from ensemble_runtime.util.logs import log_to_stderr
from ensemble_runtime.util.optional_dependencies import install_hint, reduce_garbage_collection
from ensemble_runtime.util.processes.thread_defaults import set_thread_defaults
from ensemble_runtime.util.trust import trust_private_authorities

_LOG_LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one subcommand and return its exit code (see `ensemble_runtime.errors`)."""
    arguments = sys.argv[1:] if arguments is None else arguments
    words = [word for word in arguments if not word.startswith("-") and word not in _LOG_LEVELS]
    trust_private_authorities()
    options = argparse.Namespace(termination_message=None)
    try:
        _build_parser(words[0] if words else "").parse_args(arguments, options)
        log_to_stderr(options.log_level)
        reduce_garbage_collection()
        return _run_command(options.actions[options.action], options)
    except EnsembleError as error:
        print(f"ensemble-runtime: {error}", file=sys.stderr)
        report.write_message(report.format_reason(error), options.termination_message)
        return error.exit_code
    except ModuleNotFoundError as error:
        if (hint := install_hint(error)) is None:
            raise
        print(f"ensemble-runtime: {hint}", file=sys.stderr)
        return 1


def _build_parser(requested: str = "") -> argparse.ArgumentParser:
    """Build the parser. Only the plug-in of the requested command is imported, so a broken one affects no other."""
    parser = argparse.ArgumentParser(prog="ensemble-runtime", description="Inference server for model ensembles.")
    parser.add_argument("--version", action="version", version=version("ensemblectl"))
    parser.add_argument("--log-level", default="INFO", choices=_LOG_LEVELS)
    subparsers = parser.add_subparsers(required=True, metavar="COMMAND")

    groups = {name: {"": command} for name, command in BUILT_IN_COMMANDS.items()}
    plugin_names = () if requested in groups else PLUGIN_COMMANDS.list_names()
    for name in plugin_names:
        group, _, action = name.partition(" ")
        if requested in ("", group):
            groups.setdefault(group, {})[action] = PLUGIN_COMMANDS.load(name)

    for group, actions in groups.items():
        commands = actions.values()
        subparser = subparsers.add_parser(group, help="; ".join(command.help for command in commands))
        subparser.set_defaults(actions=actions, action="")
        if "" not in actions:
            subparser.add_argument("action", choices=actions)
        if any(command.request is not NoneType for command in commands):
            subparser.add_argument("document", metavar="DOCUMENT.json", type=Path)
        for option in dict.fromkeys(option for command in commands for option in command.options):
            subparser.add_argument(option.name, **option.settings)
    return parser


def _run_command(command: Command[Any, Any], options: argparse.Namespace) -> int:
    if command.forks:
        set_thread_defaults()
    if CACHE in command.options:
        from ensemble_runtime.data.storage.artifacts import enable_artifact_cache

        enable_artifact_cache(options.cache)
    if command.result is NoneType:
        return int(_bind_handler(command, options)() or 0)

    emit = partial(_print_result, _reserve_stdout())
    handler = _bind_handler(command, options)
    results = handler(emit=emit) if command.emits else handler()
    for result in results if isinstance(results, Iterator) else [results]:
        emit(result)
    return 0


def _bind_handler(command: Command[Any, Any], options: argparse.Namespace) -> partial[Any]:
    """Import the handler, and give it the options and the request."""
    keywords = {option.keyword: getattr(options, option.keyword) for option in command.options}
    handler = partial(pkgutil.resolve_name(command.handler), **keywords)
    if command.request is NoneType:
        return handler
    try:
        content = options.document.read_bytes()
    except OSError as error:
        raise ManifestError(f"{options.document}: {error.strerror}") from error
    return partial(handler, parse_request(command.request, content, str(options.document)))


def _reserve_stdout() -> TextIO:
    """Return the stream for results, and send all that libraries and subprocesses print to stderr."""
    results = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    sys.stdout = sys.stderr
    return results


def _print_result(stream: TextIO, result: object) -> None:
    if isinstance(result, BaseModel):
        result = result.model_dump(by_alias=True)  # pydantic's own JSON would turn NaN into null
    stream.write(json.dumps(result, default=partial(to_jsonable_python, by_alias=True)) + "\n")
    stream.flush()


if __name__ == "__main__":
    sys.exit(main())
