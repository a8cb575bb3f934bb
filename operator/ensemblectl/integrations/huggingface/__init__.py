"""Exports Hugging Face models, reads their metadata, and runs their libraries as references."""
