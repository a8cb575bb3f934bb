"""Transforms: how an item of a request becomes rows, and how their combined outputs become its result."""
