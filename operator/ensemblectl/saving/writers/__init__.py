"""Writes each member in the first format that reproduces its outputs; `storing` chooses among the others."""
