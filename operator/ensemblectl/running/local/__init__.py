"""Fetching, profiling, planning and serving on the local machine."""
