"""The init package."""
