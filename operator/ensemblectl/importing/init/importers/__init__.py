"""Importers of ensembles that a library has saved, with one module for each library."""
