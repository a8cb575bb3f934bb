"""The versions of Python and of the libraries that trained a model. The operator imports this package too."""
