"""Runs the work that needs a model library in other processes."""
