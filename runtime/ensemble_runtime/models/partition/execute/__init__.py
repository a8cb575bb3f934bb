"""Executes a placed graph on two devices concurrently."""
