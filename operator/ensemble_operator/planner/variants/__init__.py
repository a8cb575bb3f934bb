"""Choices beyond the allocation matrix: cascade stages, fusion and partitioning.

Each module turns a problem into a few problems without that choice, has them solved, and compares the plans.
"""
