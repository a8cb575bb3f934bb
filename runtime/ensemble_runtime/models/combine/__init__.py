"""Combines the members' predictions into the ensemble's outputs."""
