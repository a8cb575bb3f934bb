"""The versions of Python and of the libraries that trained a model."""
