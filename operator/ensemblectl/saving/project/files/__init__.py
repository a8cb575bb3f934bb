"""Chooses and stores the files of a project.

- `access` observes the paths that the code uses, and `elsewhere` derives what it needs outside of its folder.
- `selection` walks these folders, and applies the user's patterns and the default `rules`.
- `texts` finds what the code names, and `secret_files` keeps secrets out.
- `archive` writes the result, with a snapshot of each of the `databases` that are in use.
"""
