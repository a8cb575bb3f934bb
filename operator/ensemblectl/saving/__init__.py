"""`ensemblectl.save`: turns the models and functions in the user's process into a folder that can be served.

Unlike the commands, this package runs in the process that has the models, and imports their libraries there. It
never modifies the user's objects.

`api` has the function. `project` imports a project's source in processes of its own. `run` leads through four steps,
and only then replaces the folder's content:

1. `reading` reads the arguments.
2. `observing` runs the user's code on the sample, with `running`, and derives its `tensors`.
3. `writing` stores the members in their `formats`, the functions with `packing`, and the manifest.
4. `checking` serves the result.
"""
