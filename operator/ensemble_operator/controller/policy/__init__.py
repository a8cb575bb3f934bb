"""Autoscaling and GPU sharing as pure functions, which the benchmarks can run without a cluster."""
