"""Adds the preprocessing of images and texts to a manifest, for `init --image` and `init --text`."""
