"""Chooses and stores the files of a project.

- `access` observes the paths that the code uses, and `elsewhere` derives what it needs outside of its folder.
- `selection` walks these folders, and applies the user's patterns and the default `rules`.
- `texts` removes their secrets with `redaction`, and `environment` chooses the variables that come along.
- `archive` writes the result, and `summary` describes it.
"""
