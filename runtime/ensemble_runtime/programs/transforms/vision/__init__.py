"""The built-in transforms for images and volumes."""
