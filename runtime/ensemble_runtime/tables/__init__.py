"""Columns, their types and categories, and CSV. The operator shares this package."""
