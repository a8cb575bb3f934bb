"""Mistaken edits of an ensemble."""

from __future__ import annotations

from support.fleet.cluster import Fleet
from support.fleet.nodes import EXPIRED_SECRET, MISSING_FILE, MISSING_SECRET, MISTYPED_IMAGE

_SOURCES = {
    "wrong URI": {"uri": f"s3://models/{MISSING_FILE}.onnx"},
    "wrong key": {"secretName": EXPIRED_SECRET},
    "missing storage Secret": {"secretName": MISSING_SECRET},
}
_SPECS = {
    "wrong image": {"placement": {"image": MISTYPED_IMAGE}},
    "missing Secret for API keys": {"serving": {"apiKeys": {"secretName": MISSING_SECRET}}},
    "too much memory": {"placement": {"resources": {"requests": {"memory": "900Gi"}}}},
    "too little memory": {"placement": {"resources": {"limits": {"memory": "64Mi"}}}},
}
MISTAKES = (*_SOURCES, *_SPECS)
UNFORESEEABLE = "too little memory"
"""Only the serving pod itself can show this one."""


def set_mistake(fleet: Fleet, name: str, mistake: str | None) -> None:
    """Give an ensemble this mistake or none, in place of an earlier one. The edit needs new pods."""
    members = []
    for member in fleet.get_ensemble(name)["spec"]["members"]:
        source = {"uri": f"s3://models/{member['name']}.onnx", "format": "ONNX", "sha256": member["model"]["sha256"]}
        members.append(member | {"model": source | _SOURCES.get(mistake, {})})
    placement = {"image": None, "resources": None, "annotations": {"edit": str(fleet.api.version)}}
    fleet.edit(name, members=members, placement=placement, serving=None)
    fleet.edit(name, **_SPECS.get(mistake, {}))
