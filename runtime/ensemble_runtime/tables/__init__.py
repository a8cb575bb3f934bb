"""Columns, their types and categories, and CSV."""
