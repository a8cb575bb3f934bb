"""Serves the draft from a new process, completes its pins, and compares it with the folder's earlier version."""
