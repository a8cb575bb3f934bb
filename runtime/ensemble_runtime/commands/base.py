"""The declaration of a subcommand, from which both its parser and its client are derived."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from types import UnionType
from typing import Any, Generic, TypeVar

from pydantic import ValidationError

from ensemble_runtime.config.base import Schema, format_path
from ensemble_runtime.errors import ManifestError

Request = TypeVar("Request", bound=Schema | None)
Result = TypeVar("Result")
Document = TypeVar("Document", bound=Schema)


class Option:
    """A flag or a positional argument, with the parameters of `ArgumentParser.add_argument`."""

    def __init__(self, name: str, **settings: Any) -> None:
        self.name = name
        self.settings = settings
        self.keyword = name.lstrip("-").replace("-", "_")


@dataclass(frozen=True)
class Command(Generic[Request, Result]):
    """A subcommand that reads a JSON request, and prints one JSON result per line.

    Attributes:
        name: One word, or the name of a group and an action.
        handler: `module:function`, which is imported when the command runs. It receives the request, and each option as
            a keyword. It returns one result or an iterator of results. A command without results returns its exit code.
        forks: Whether the handler forks, so that no library may start threads on import.
        emits: Whether the handler also receives `emit`, a function that prints a result at once.
        preload: Modules that the handler imports late, and that a fork server may import for it.
    """

    name: str
    help: str
    handler: str
    request: type[Request]
    result: type[Result] | UnionType
    options: tuple[Option, ...] = ()
    forks: bool = False
    emits: bool = False
    preload: tuple[str, ...] = ()


_USER_CACHE = os.path.expanduser("~/.cache")  # noqa: PTH111 - Path raises if a pod's user has no home
DEFAULT_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or _USER_CACHE, "ensembles", "models")
CACHE = Option("--cache", type=Path, default=DEFAULT_CACHE, help="folder for fetched models")


def parse_request(schema: type[Document], content: bytes | Mapping[str, object], source: str = "options") -> Document:
    """Validate JSON, or fields that come from the user.

    Raises:
        ManifestError: The request is invalid. Each invalid field has its own line.
    """
    try:
        return schema.model_validate_json(content) if isinstance(content, bytes) else schema.model_validate(content)
    except ValidationError as error:
        errors = "\n".join(f"  {format_path(fault['loc']) or 'document'}: {fault['msg']}" for fault in error.errors())
        raise ManifestError(f"{source}: {error.error_count()} fault(s)\n{errors}") from error
