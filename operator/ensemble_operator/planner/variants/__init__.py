"""Cascades, fusion and partitioning."""
