"""Writes a draft of the folder, with each member in the first format that reproduces its outputs."""
