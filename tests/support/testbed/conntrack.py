"""Finds the pod that kube-proxy routed a connection to, in the kernel's conntrack table."""

from __future__ import annotations

import re
from pathlib import Path

CONNECTIONS = Path("/proc/net/nf_conntrack")


def destination(port: int) -> str | None:
    """Return the address of the pod that a connection was routed to, or None.

    Args:
        port: The connection's local port, which must be unique at the time.
    """
    if not CONNECTIONS.exists():  # a user's cluster is elsewhere
        return None
    for line in CONNECTIONS.read_text().splitlines():
        # The original direction comes first. The reply direction has the pod behind the Service address.
        sources, ports = re.findall(r"src=(\S+)", line), re.findall(r"sport=(\d+)", line)
        if len(sources) == 2 and ports[0] == str(port):
            return str(sources[1])
    return None
