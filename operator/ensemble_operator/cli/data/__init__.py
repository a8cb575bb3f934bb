"""Reads input data and labels from files, and writes outputs in the same formats."""
