"""The profiling package."""
