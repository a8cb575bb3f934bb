"""Remedies for status conditions, by reason."""

from __future__ import annotations

from collections.abc import Mapping

_PULL = "check the image's name and its registry, and name a pull Secret in spec.placement.imagePullSecrets"
_EDIT = "correct what the message names: what was given up is tried again as soon as the spec changes"
_LOG = "read what it said last: kubectl logs POD --previous"

REMEDIES: Mapping[str, str] = {
    "Invalid": "correct the field that the message names, and apply the manifest again",
    "ProfilingFailed": (
        "correct what the message names: it is measured again at once when the spec changes, else after a pause"
    ),
    "NoDeviceToMeasureOn": "free a device for some minutes, or write a ModelProfile",
    "DoesNotFit": "free devices or add nodes, or permit more in spec.devices and spec.placement",
    "Preempted": "add devices, or raise spec.priority",
    "NotServable": _EDIT,
    "UpgradeBlocked": "free devices for what is new, or set spec.rollout.strategy: Recreate",
    "ProgressDeadlineExceeded": _EDIT,
    "RolledBack": _EDIT,
    "ApiError": "have it permitted (a quota, a policy, a right), or ask for less; it is tried again by itself",
    "Unschedulable": "make room on a node, or permit others in spec.placement",
    "SchedulingGated": "whatever set the gate has to let the pod in, e.g. a queue with a quota",
    "ErrImagePull": _PULL,
    "ImagePullBackOff": _PULL,
    "InvalidImageName": _PULL,
    "CreateContainerConfigError": "create what the message names, in the namespace of the ensemble",
    "CrashLoopBackOff": _LOG,
    "Error": _LOG,
    "OOMKilled": "permit smaller batch sizes, or state more memory in spec.placement.resources",
    "AnotherOperator": "uninstall one of the two releases, or let it look after another namespace",
    "NoCopies": "raise spec.replicas",
    "Suspended": "set spec.suspend: false to serve again",
    "PlanOnly": "set spec.mode: Serve to carry the plan out",
}
"""Other reasons are transient, or their message includes a remedy."""


def advised(reason: str, message: str) -> str:
    """Append the reason's remedy, if it has one, to a non-empty message."""
    remedy = REMEDIES.get(reason)
    return f"{message}; {remedy}" if message and remedy else message


def unadvised(reason: str, message: str) -> str:
    """Remove the remedy from a message."""
    return message.removesuffix(f"; {REMEDIES.get(reason, '')}")
