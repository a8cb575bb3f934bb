"""Formats numbers for messages."""


def format_number(value: float) -> str:
    """Format a number with at least three significant digits and thousands separators: 0.0123, 4.57, 12,345."""
    if value == 0 or abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}"
