"""Reads CSV and TSV files as people and spreadsheets save them. `reader` is the entry point."""
