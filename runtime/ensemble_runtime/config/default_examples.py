"""Synthetic values of each column type."""

DEFAULT_EXAMPLES = {
    "Float": ("0.5", "1.5", "2.5"),
    "Integer": ("1", "2", "3"),
    "Boolean": ("true", "false", "true"),
    "String": ("a short text", "another text", "a third text"),
    "Text": ("a short text", "another text", "a third text"),
    "Category": ("a", "b", "c"),
    "Date": ("2024-01-15", "2024-06-30", "2023-11-02"),
    "Timestamp": ("2024-01-15T09:30:00", "2024-06-30T18:00:00", "2023-11-02T00:15:30"),
}
"""Three values of each `ColumnType`, as a BYTES input spells them."""
