"""Checks that a runtime image can serve an ensemble, and builds one that can."""
