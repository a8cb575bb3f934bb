"""Serves a project: a folder of source code and files, which is imported as its author imports it.

The stored files keep their absolute paths below a scratch folder, so that paths between them stay valid. A process has
at most one project, because it owns the working directory, `sys.path` and the environment.

1. `index` describes the stored files. `private_copy` writes them into a folder of `scratch`, which a replica shares.
   `links` and `kept_files` lead what the project writes, and what it reads from its machine, out of that copy, with
   `working_copies` for its databases.
2. `file_guard`, `listing_order` and `write_lock` make the copy behave as the original does, or fail.
3. `entry` imports the function. `loading` leads through these steps.
4. `fingerprints` identify its models, for `predict.recognition`.
"""
