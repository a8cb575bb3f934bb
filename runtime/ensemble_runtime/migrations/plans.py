"""The names of measured plans, which are hashes. The first release hashed each field, also at its default."""

from __future__ import annotations

_FIRST_RELEASE_FIELDS = {
    "Combination": {"rule", "predictions", "trim", "model"},
    "Device": {"name", "node", "kind", "type", "memory_bytes", "cores", "uuid", "source", "driver"},
    "MemberSpec": {"name", "model", "weight", "precision", "shadow", "partition", "batch_sizes", "device_kinds"},
    "ModelSource": {"uri", "format", "sha256", "allow_pickle", "secret_name"},
    "Objective": {"goal", "rate", "p99_ms", "request_rows", "node_cost", "move_cost"},
    "Partition": {"objective", "latency_ms"},
    "Point": {"batch_size", "seconds", "memory_bytes", "second_bytes"},
    "Profile": {"digest", "device_type", "precision", "points", "partition"},
    "Quorum": {"min_members", "deadline_ms"},
    "Serving": {
        "timeout_ms",
        "batch_delay_ms",
        "queue_requests",
        "queue_rows",
        "max_body_mib",
        "member_timeout_ms",
        "startup_timeout_ms",
        "drain_ms",
        "quorum",
        "hosting",
    },
    "TensorSpec": {"name", "datatype", "shape", "max_length"},
}
"""By the name of their class. A change would make every stored plan unreachable."""


def get_always_hashed_fields(class_name: str) -> set[str]:
    """Return the fields of a class that enter a plan's hash even at their defaults."""
    return _FIRST_RELEASE_FIELDS.get(class_name, set())
