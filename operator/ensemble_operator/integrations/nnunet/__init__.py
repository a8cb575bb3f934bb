"""Imports, verifies and evaluates nnU-Net's result folders."""
