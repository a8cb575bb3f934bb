"""Turns files, folders and in-memory tables into typed batches, for every command and for the Python API."""
