"""Reads what a cluster runs, as a user's credentials allow: its devices, and the plans of its ensembles."""
