"""Device requests for the allocator's tests, built from the fields of their records."""

from __future__ import annotations

from dataclasses import fields, replace
from typing import Any

from ensemble_operator.controller.scheduler.request import DeviceRequest, ReplicaDemand
from ensemble_operator.planner import Problem


def build_request(key: str, problem: Problem, max_devices: int, **values: Any) -> DeviceRequest:
    return update_request(DeviceRequest(key, problem, ReplicaDemand(max_devices)), **values)


def update_request(request: DeviceRequest, **values: Any) -> DeviceRequest:
    """Set fields of the request or of its records. `replicas` is the desired number, and `held` the running ones."""
    if "replicas" in values:
        values["indices"] = frozenset(range(values.pop("replicas")))
    if "held" in values:
        values["replicas"] = values.pop("held")
    for name in ("demand", "rank", "holdings", "host", "moves"):
        record = getattr(request, name)
        changes = {field.name: values.pop(field.name) for field in fields(record) if field.name in values}
        request = replace(request, **{name: replace(record, **changes)})
    return replace(request, **values)
