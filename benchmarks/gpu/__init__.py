"""Ensembles on a GPU, beside its ceiling and other servers."""
