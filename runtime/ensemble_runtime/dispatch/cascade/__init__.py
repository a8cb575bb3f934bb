"""The cascade package."""
