"""`ensemblectl.save`: turns the user's program and its models into a folder that can be served.

`api` has the function. `project` imports a project's source in processes of its own. `run` leads through four steps:

1. `reading` reads the arguments.
2. `observing` traces the program on the sample, with `running`, and derives its `tensors`.
3. `writing` stores the members in their `formats`, the functions with `packing`, and the manifest.
4. `checking` serves the result.

These hold in every step:

- The reference is the user's own code on `data`. A synthetic record may widen the tensors or show a fault, but the
  code need not accept it.
- The user's objects end as they were, and code with side effects runs at most twice for each record.
- The folder is replaced only when its draft is complete, and never holds a secret that the user has not included.

Unlike the commands, this package runs in the process that has the models. It imports a model library only once the
user has. It may import both planes, and the toolkit's `checking`, `cluster` and the layers below those. Within it,
imports follow the contract "Steps of save" in pyproject.toml.
"""
