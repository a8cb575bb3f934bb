"""The util package."""
