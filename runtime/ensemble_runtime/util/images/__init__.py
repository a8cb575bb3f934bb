"""The headers, formats and layouts of images. They need no pixels, so the configuration can use them."""
