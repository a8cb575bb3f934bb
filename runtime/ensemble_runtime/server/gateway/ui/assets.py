"""The files of the web UI. They are served as they are, without a build step."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Mapping
from functools import cache
from hashlib import sha256
from importlib.resources import files

SCRIPT_ROUTE = "/v2/ensemble/ui/{name}"
_FOLDER = files("ensemble_runtime.server.gateway.ui")


@cache
def load_page() -> tuple[bytes, str]:
    """Return the page, and a Content-Security-Policy that allows only its own scripts and style."""
    text = _FOLDER.joinpath("page.html").read_text(encoding="utf-8")
    rules = (
        "default-src 'none'",
        f"script-src 'self' {_hash_element(text, 'script')}",
        f"style-src {_hash_element(text, 'style')}",
        "connect-src 'self'",
        "img-src blob: data:",
        "frame-ancestors 'none'",
    )
    return text.encode(), "; ".join(rules)


def _hash_element(page: str, tag: str) -> str:
    """Return the source expression that allows the page's only element with a tag."""
    (content,) = re.findall(rf"<{tag}>(.*?)</{tag}>", page, re.DOTALL)
    return f"'sha256-{b64encode(sha256(content.encode()).digest()).decode()}'"


@cache
def load_scripts() -> Mapping[str, bytes]:
    """Return the content of each script, by its file name."""
    return {file.name: file.read_bytes() for file in _FOLDER.joinpath("scripts").iterdir()}
