"""The comparison of outputs with their references."""
