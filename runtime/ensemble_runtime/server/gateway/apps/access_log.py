"""Reports each request to a saved web app: one line of the log, and the metrics of its route.

A server error is a warning, so that it shows at any usual level. The query and the headers may hold secrets, and are
left out.
"""

from __future__ import annotations

import logging

from ensemble_runtime.programs.functions.apps.routes import guess_route
from ensemble_runtime.programs.transforms.http_requests import HttpRequest
from ensemble_runtime.server.shm.route_table import RouteCounters

logger = logging.getLogger(__name__)

_MAX_PATH_BYTES = 200


def report_request(
    routes: RouteCounters,
    request: HttpRequest,
    route: str,
    status: int,
    nanoseconds: int,
    *,
    logs_all: bool = True,
    request_id: str = "",
) -> str:
    """Count and log a request that has ended, and return the label of its route.

    `route` is empty unless the app's framework has named it.
    """
    # Any path that a scanner invents may get a redirect or a client error.
    is_real = bool(route) or not 300 <= status < 500
    label = routes.admit_route(route or guess_route(request.path), is_real=is_real)
    routes.record(label, request.method, status, nanoseconds)

    has_failed = status >= 500
    level = logging.WARNING if has_failed else logging.INFO
    if (has_failed or logs_all) and logger.isEnabledFor(level):
        path = request.path[:_MAX_PATH_BYTES].decode("latin-1")
        fields = {"route": label, "status": status, "ms": round(nanoseconds / 1e6, 1), "client": request.client[0]}
        if request_id:
            fields["request_id"] = request_id
        logger.log(level, "%s %s %d", request.method, path, status, extra=fields)
    return label
