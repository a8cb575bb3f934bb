"""Computes members of one architecture as a single model."""
