"""Images and boxes. The operator shares this package."""
