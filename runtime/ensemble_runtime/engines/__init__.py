"""The engines package."""
