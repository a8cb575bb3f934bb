"""The page at the server's address: the ensemble at work, for people in a browser."""

from __future__ import annotations

import re
from base64 import b64encode
from functools import cache
from hashlib import sha256
from importlib.resources import files


@cache
def load_page() -> tuple[bytes, str]:
    """The page, and the Content-Security-Policy that lets it run nothing but its own script."""
    text = files(__name__).joinpath("page.html").read_text(encoding="utf-8")
    sources = {
        kind: " ".join(f"'sha256-{_csp_hash(part)}'" for part in re.findall(rf"<{tag}>(.*?)</{tag}>", text, re.DOTALL))
        for kind, tag in (("script-src", "script"), ("style-src", "style"))
    }
    rules = "; ".join(f"{kind} {allowed}" for kind, allowed in sources.items())
    policy = f"default-src 'none'; {rules}; connect-src 'self'; img-src blob: data:; frame-ancestors 'none'"
    return text.encode(), policy


def _csp_hash(text: str) -> str:
    return b64encode(sha256(text.encode()).digest()).decode()
