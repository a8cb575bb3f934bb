"""The file of a member that computes no rows.

Such a member stands for a torch module without an export, or else for the workers of a function none of whose calls is
planned. That function runs in the workers as any other.
"""

from __future__ import annotations

from typing import Any


def stand_for_workers(rows: Any) -> Any:
    """Give the allocation matrix a column, whose cells run something else. No request reaches it."""
    return rows
