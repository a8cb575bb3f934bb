"""The comparison of outputs with their references. The operator shares this package."""
