"""Which nodes a PersistentVolume can be used from: a disk of one node or one zone binds the pods that read it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

Expression = tuple[str, str, tuple[str, ...]]
"""Key, operator and values, as Kubernetes' node selectors have them."""
_HOSTNAME = "kubernetes.io/hostname"
_SINGLE_NODE_MODES = {"ReadWriteOnce", "ReadWriteOncePod"}


@dataclass(frozen=True, slots=True)
class NodeAffinity:
    """The nodes that a volume can be used from: those that meet all expressions of one of the terms."""

    volume: str
    terms: tuple[tuple[tuple[Expression, ...], tuple[Expression, ...]], ...]
    """Expressions on labels, and on fields."""

    def includes(self, name: str, labels: Mapping[str, str], *, to_come: bool = False) -> bool:
        """Whether a node of this name and with these labels is among them.

        Args:
            name: The node's.
            labels: Its own; of a node that is `to_come` those that are known, so that others may be as they have to.
            to_come: Whether it is not there yet.
        """
        fields = {"metadata.name": name}
        return any(
            (by_label or by_field)
            and _matches_all(_select_decidable(by_label, labels) if to_come else by_label, labels)
            and _matches_all(by_field, fields)
            for by_label, by_field in self.terms
        )


def restrict_to_nodes(volume: str, nodes: Iterable[str]) -> NodeAffinity:
    """The same of a volume that some nodes have and no other can get."""
    return NodeAffinity(volume, (((), (("metadata.name", "In", tuple(nodes)),)),))


@dataclass(frozen=True, slots=True)
class VolumeRecord:
    """A PersistentVolume that is bound to a claim and not to be had everywhere."""

    namespace: str
    claim: str
    name: str
    reach: NodeAffinity | None
    """None: all nodes."""
    one_node: bool
    """Whether it can be attached to one node at a time."""


def parse_volume(body: Mapping[str, Any]) -> VolumeRecord | None:
    """Read a PersistentVolume as the API server gives it; None where it binds no pod to a node."""
    spec = body.get("spec") or {}
    claim, required = spec.get("claimRef"), (spec.get("nodeAffinity") or {}).get("required")
    one_node = bool(spec.get("accessModes")) and {*spec["accessModes"]} <= _SINGLE_NODE_MODES
    if not claim or not (required or one_node):
        return None
    name = body["metadata"]["name"]
    terms = tuple(
        (_parse_expressions(term.get("matchExpressions")), _parse_expressions(term.get("matchFields")))
        for term in (required or {}).get("nodeSelectorTerms") or ()
    )
    reach = NodeAffinity(name, terms) if required else None
    return VolumeRecord(claim.get("namespace") or "", claim["name"], name, reach, one_node)


def _parse_expressions(found: Iterable[Mapping[str, Any]] | None) -> tuple[Expression, ...]:
    return tuple((one["key"], one["operator"], tuple(one.get("values") or ())) for one in found or ())


def _select_decidable(expressions: Iterable[Expression], labels: Mapping[str, str]) -> list[Expression]:
    """Those that the labels can answer; a volume of one node is on none that is to come."""
    return [one for one in expressions if one[0] in labels or one[0] == _HOSTNAME]


def _matches_all(expressions: Iterable[Expression], labels: Mapping[str, str]) -> bool:
    return all(_matches_expression(labels.get(key), operator, values) for key, operator, values in expressions)


def _matches_expression(value: str | None, operator: str, values: tuple[str, ...]) -> bool:
    match operator:
        case "In":
            return value in values
        case "NotIn":
            return value not in values
        case "Exists":
            return value is not None
        case "DoesNotExist":
            return value is None
        case "Gt":
            return value is not None and int(value) > int(values[0])
        case "Lt":
            return value is not None and int(value) < int(values[0])
        case _:
            return False  # as in the scheduler: an unknown operator selects nothing
