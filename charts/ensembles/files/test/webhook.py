"""`helm test`: reports whether the API server reaches the eviction webhook.

The leader checks that with a dry run every 15 seconds, and writes the result into an annotation of its pod.
"""

import time
from typing import Any

from kubernetes import client

STATE = "ensembles.dev/eviction-webhook"
NO_STATE = "no operator pod has reported a state; check the leader's log, and that it may patch its own pod"


def find_webhook_problem(namespace: str, selector: str, seconds: float) -> str | None:
    """Return None as soon as the webhook works, or else its problem after `seconds`. `selector` finds the operator."""
    deadline = time.monotonic() + seconds
    while True:
        pods: Any = client.CoreV1Api().list_namespaced_pod(namespace, label_selector=selector)
        live = (pod.metadata for pod in pods.items if pod.metadata.deletion_timestamp is None)
        annotations = (metadata.annotations or {} for metadata in live)
        states: list[str] = [values[STATE] for values in annotations if STATE in values]
        if "Ready" in states:
            return None
        if time.monotonic() >= deadline:
            return states[0] if states else NO_STATE
        time.sleep(1)
