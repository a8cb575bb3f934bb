"""Runs a member in its own library, as its user would.

This package is the independent side of the comparison. It must not import the server's readers, backends or
preprocessing, because a fault that both sides share would go unnoticed. `make lint` enforces that.
"""
