"""Reads manifest files, lays them out, and edits them without losing the user's comments."""
