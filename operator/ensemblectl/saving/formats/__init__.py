"""Writes a member in one format, and checks that the file reproduces its outputs. `saving.writing.storing` chooses."""
