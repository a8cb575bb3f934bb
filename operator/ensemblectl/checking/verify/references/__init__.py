"""Compares the served outputs of members with those of the libraries that trained them."""
