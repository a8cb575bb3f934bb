"""Handles a library whose own results depend on its number of threads.

scikit-learn chooses among equally near neighbors by how it divides the search among its OpenMP threads. A cell often
has one thread, while a reference has all cores.
"""

from __future__ import annotations

from collections.abc import Callable

from threadpoolctl import threadpool_limits

from ensemblectl.checking.verify.commands import MemberCheck

_NOTE = "matches its library on one thread; the library returns other results on more, as with equally near neighbors"


def compare_on_either_thread_count(compare: Callable[[], MemberCheck]) -> MemberCheck:
    """Run a comparison. If it matches only when the library has one thread, return that match with a note."""
    check = compare()
    if not check.is_mismatch:
        return check
    with threadpool_limits(1, user_api="openmp"):
        serial_check = compare()
    if serial_check.is_mismatch:
        return check
    return serial_check.model_copy(update={"notes": (*serial_check.notes, _NOTE)})
