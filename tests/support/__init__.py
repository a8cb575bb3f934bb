"""Helpers that several test suites and benchmarks share."""
