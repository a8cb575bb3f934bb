"""The local package."""
