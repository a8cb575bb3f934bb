"""The only member of a function none of whose calls is planned.

The function runs in the workers as any other.
"""

from __future__ import annotations

from typing import Any


def stand_for_workers(rows: Any) -> Any:
    """Give the allocation matrix a column, whose cells are the workers. No request reaches it."""
    return rows
