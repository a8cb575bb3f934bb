"""`ensemblectl.save`: turns the models and functions in the user's process into a folder that can be served.

Unlike the commands, this package runs in the process that has the models, and imports their libraries there. It
never modifies the user's objects.

1. `definition` and `sample` read the arguments.
2. `plain` runs the ensemble as plain Python, on the sample and on the `probes` that show which sizes may vary. Every
   call on a synthetic input goes through `prober`, so that it cannot crash or hang `save`. If the sample fails,
   `fallbacks` tries other calling conventions.
3. `reference` compares those runs with the user's own modules and with all of `data`, and `independence` rejects
   functions that would return other results in a server's batches.
4. `arguments`, `members` and `outputs` derive the tensors from those runs.
5. `storing` writes each member in the first format that reproduces its plain outputs, and `pickling` the functions.
6. `cases` and `samples` store the values between the steps, and `clock` marks those that will expire.
7. `run` writes the manifest, and has `verify` serve it from a new process.
8. `dependencies` completes the pins, and `settings` merges the user's own. Only then is the folder's content replaced.
"""
