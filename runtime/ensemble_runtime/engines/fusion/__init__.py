"""The fusion package."""
