"""Saves a project from its source. The caller's process never imports it; two `processes` of their own do.

1. `survey` imports the project where it is, behind an `overlay`, and runs the sample. Its results are the reference.
2. `storing` chooses the `files` from what the survey has used, and writes the archive.
3. `build` imports the stored project as a server will, finds its models, and continues as for live objects.

`steps` leads through these. Synthetic records never reach the user's own folder. A model that cannot be converted runs
as it is, so only a result that differs from the reference stops `save`.
"""
