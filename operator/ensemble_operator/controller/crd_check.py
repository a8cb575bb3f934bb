"""Checks that the API server has this operator's CRDs: it silently drops fields that its CRDs lack.

Helm's upgrade brings new CRDs with the chart, but not where they are installed by other means.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Mapping
from typing import Any

from ensemble_operator.api.crd import crds
from ensemble_operator.controller.kube import KubeClient, KubeError
from ensemble_operator.controller.operator_metrics import Metrics
from ensemble_operator.controller.resource_kinds import ENSEMBLES

_CRD_CHECK_SECONDS = 300.0
_MAX_LOGGED_FIELDS = 5
_SERVER_MANAGED_FIELDS = frozenset({"apiVersion", "kind", "metadata"})

logger = logging.getLogger(__name__)

_Schema = Mapping[str, Any]


async def monitor_crds(kube: KubeClient, metrics: Metrics) -> None:
    """Look every few minutes, until cancelled; what is missing is told once, and counted in a metric."""
    told: tuple[str, ...] = ()
    while True:
        try:
            missing = await find_missing_crd_fields(kube)
        except KubeError as error:  # what needs the server reports it; this can wait
            logger.debug("cannot look at the schemas: %s", error)
        else:
            metrics.outdated.set(len(missing))
            if missing and missing != told:
                logger.warning(
                    "CRDs are older than the operator: the API server drops %s%s; apply the CRDs of this version",
                    ", ".join(missing[:_MAX_LOGGED_FIELDS]),
                    f" and {len(missing) - _MAX_LOGGED_FIELDS} more fields"
                    if len(missing) > _MAX_LOGGED_FIELDS
                    else "",
                )
            told = missing
        await asyncio.sleep(_CRD_CHECK_SECONDS)


async def find_missing_crd_fields(kube: KubeClient) -> tuple[str, ...]:
    """Fields of the operator's CRDs that the API server does not know, by kind and path.

    Raises:
        KubeError: The API server does not say.
    """
    served = await kube.schemas(ENSEMBLES)
    found: list[str] = []
    for crd in crds().values():
        kind = crd["spec"]["names"]["kind"]
        if kind in served:  # it is published a moment after the CRD is there
            found += _missing_paths(crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"], served[kind], kind)
    return tuple(found)


def _missing_paths(ours: _Schema, theirs: _Schema, path: str) -> Iterator[str]:
    """Paths of what our schema has and theirs lacks."""
    known = theirs.get("properties", {})
    for name, field in ours.get("properties", {}).items():
        if "." not in path and name in _SERVER_MANAGED_FIELDS:
            continue
        if name in known:
            yield from _missing_paths(field, known[name], f"{path}.{name}")
        elif known or not theirs.get("x-kubernetes-preserve-unknown-fields"):
            yield f"{path}.{name}"
    for inner in ("items", "additionalProperties"):
        if isinstance(ours.get(inner), Mapping) and isinstance(theirs.get(inner), Mapping):
            yield from _missing_paths(ours[inner], theirs[inner], f"{path}[]")
