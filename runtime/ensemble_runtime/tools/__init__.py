"""Offline commands that describe, export and measure model files."""
