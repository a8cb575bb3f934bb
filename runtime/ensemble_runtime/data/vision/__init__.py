"""The pixels of images, and boxes."""
