"""The remedies that follow from a problem's reason alone. The code that finds a problem may give a better one."""

from __future__ import annotations

import re
from collections.abc import Mapping

_PULL = "check the image name and the registry, and set a pull Secret in spec.placement.imagePullSecrets"
QUOTA_REMEDY = "raise the namespace's ResourceQuota, or request less"
MEMORY_REMEDY = "request less memory in spec.placement.resources, allow smaller batch sizes, or add a larger node"
UPGRADE_REMEDY = "run `ensemblectl upgrade` to move the ensemble to the default runtime image"
_EDIT = "fix the cause; the rollout is retried when the spec changes"
_LOG = "check the previous container's log: kubectl logs POD --previous"

REMEDIES: Mapping[str, str] = {
    "Invalid": "correct this field and apply the manifest again",
    "CustomCodeNotAllowed": "remove the code, or ask for the Helm value customCodeNamespaces or allowCustomCode",
    "RuntimeTooOld": "rebuild the image from the operator's runtime, and name its new tag in spec.placement.image",
    "ProfilingFailed": "fix the cause; profiling is retried with backoff, or immediately when the spec changes",
    "NoDeviceToMeasureOn": "add a node, free a device for a few minutes, or create a ModelProfile",
    "DoesNotFit": "free devices, add nodes, or relax spec.devices and spec.placement",
    "Preempted": (
        "add devices, or set spec.preemption: LowerPriority and raise spec.priority or, against another namespace, "
        "spec.placement.priorityClassName"
    ),
    "NotServable": _EDIT,
    "UpgradeBlocked": "free devices for the new revision, or change spec.rollout",
    "ProgressDeadlineExceeded": _EDIT,
    "RolledBack": _EDIT,
    "AwaitingPromotion": "run `ensemblectl promote` to replace the pods without an analysis, or `ensemblectl abort`",
    "ApiError": "check the namespace's quotas, admission policies and RBAC permissions; the request is retried",
    "Unschedulable": "free capacity on a node, or allow more nodes in spec.placement",
    "AwaitingNodes": "wait for the node autoscaler, or add a node; `kubectl describe pod` shows why none fits",
    "SchedulingGated": "the controller that set the gate, such as Kueue, must admit the pod",
    "ErrImagePull": _PULL,
    "ImagePullBackOff": _PULL,
    "InvalidImageName": "correct spec.placement.image, or else the runtime images in the Helm values",
    "CreateContainerConfigError": "create the missing object in the ensemble's namespace",
    "FailedMount": "create the missing Secret or volume in the ensemble's namespace, or correct its name in the spec",
    "ExceededQuota": QUOTA_REMEDY,
    "CrashLoopBackOff": _LOG,
    "Error": _LOG,
    "OOMKilled": "allow smaller batch sizes, or request more memory in spec.placement.resources",
    "DeviceFailure": "check the node's GPUs and driver, and cordon it if it is broken",
    "StartError": "check the node's container runtime and GPU driver, or the image's entrypoint if every node fails",
    "PodNotReady": "check the node, and cordon it if it is broken",
    "SlowReplica": "check the node for a throttled GPU; the replica is replaced when an equal device is free",
    "StuckTerminating": "check its finalizers and its node, or free another device for the replica",
    "AnotherOperator": "uninstall one of the two releases, or let them watch different namespaces",
    "HpaConflict": "delete the HorizontalPodAutoscaler, or remove spec.autoscaling",
    "TargetUnreachable": "raise spec.objective.p99Ms or spec.autoscaling.maxDevices, or add faster devices",
    "NoLoadData": "let the operator reach the pods in your NetworkPolicies",
    "ScalingLimited": "raise spec.autoscaling.maxDevices or spec.objective.p99Ms, or free devices for larger replicas",
    "UnevenTraffic": "let clients open more connections, or put a proxy that balances requests before the Service",
    "NoCopies": "increase spec.replicas",
    "Suspended": "set spec.suspend: false to resume serving",
    "PlanOnly": "set spec.mode: Serve to apply the plan",
}
"""Other reasons are transient, or their message includes a remedy.

Each field that a remedy names needs a case in `tests/cluster/test_remedies.py`.
"""


def is_quota_error(message: str) -> bool:
    """Return whether an error of the API server comes from a ResourceQuota."""
    return "exceeded quota" in message


def find_remedy(error: str) -> str:
    """Return the remedy for the innermost cause that an error of Kubernetes names, or an empty string."""
    if is_quota_error(error):
        return QUOTA_REMEDY
    if "Insufficient memory" in error:
        return MEMORY_REMEDY
    if "container fetch-" in error and "OOMKilled" not in error:
        return "correct the file's URI, or the credentials in its Secret"
    reasons = [word for word in re.findall(r"\b(\w+)(?=:|;| \(|$)", error) if word in REMEDIES]
    # The pod of a crash may be gone, and its log with it.
    return next((REMEDIES[reason] for reason in reversed(reasons) if REMEDIES[reason] != _LOG), "")


def advised(reason: str, message: str, remedy: str = "") -> str:
    """Append a remedy, by default that of the reason, to a non-empty message."""
    remedy = remedy or REMEDIES.get(reason, "")
    return f"{message}; {remedy}" if message and remedy else message


def unadvised(reason: str, message: str) -> str:
    """Remove the remedy from a message."""
    return message.removesuffix(f"; {REMEDIES.get(reason, '')}")
