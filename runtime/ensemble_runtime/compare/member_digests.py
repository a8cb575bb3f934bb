"""The digests that a samples file stores for a member. They are apart from `samples`, which imports numpy."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class MemberDigests:
    """The SHA-256 digests of what determines a member's outputs; see `config.verification.hash_member`."""

    model: str
    prepare: str | None
    settings: str
