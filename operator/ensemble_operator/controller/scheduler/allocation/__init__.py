"""Allocates devices to ensembles, and plans each replica on them. No I/O.

`allocator` has the order of an allocation and its invariants, and `snapshot` has the bookings.
"""

from ensemble_operator.controller.scheduler.allocation.allocator import Allocation, allocate
from ensemble_operator.controller.scheduler.allocation.state import Grant

__all__ = ["Allocation", "Grant", "allocate"]
