"""Estimates the Shapley values of an ensemble's result. `gateway.explain` runs the rows that this needs."""
