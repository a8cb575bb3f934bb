"""Offline evaluation of members and ensembles on held-out data."""
