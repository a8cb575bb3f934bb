"""`make bench-papers`: the experiments of both papers on every visible GPU, in one report.

`install` creates the environment, and `run` starts each of the `parts` in a process of its own. A part appends each
measurement to a file at once, so the report keeps what came before a failure or the time limit. The short run has
parts of its own. A rehearsal runs the same code over the stub driver, and differs only in its `Scale`.
"""
