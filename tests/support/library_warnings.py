"""A mark for tests that train or export many models, about which their libraries warn."""

import pytest

# A plain "ignore" would also override the rule in pyproject.toml that makes our own warnings errors.
IGNORE_LIBRARY_WARNINGS = pytest.mark.filterwarnings(
    "ignore", "error:::ensemble_(operator|runtime)", "ignore::ResourceWarning"
)
