"""Computes the calls that a saved program makes to its models, while it serves.

The model's own method is always right, but a member may be faster. `call_guarded` therefore runs samples on both, which
are timed (`place_selection`) and compared (`guarded_members`). In-process, `local_members` runs the members, and
`local_rule` combines them. `direct_calls` accelerates estimators without a member, and `padder` pads calls for GPUs.

On a GPU, a torch module needs no such member: `module_calls` runs the module itself, which `module_loading` finds.

Only counters go back up to the worker, through `WorkerCounters`.
"""
