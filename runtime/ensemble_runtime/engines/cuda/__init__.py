"""The cuda package."""
