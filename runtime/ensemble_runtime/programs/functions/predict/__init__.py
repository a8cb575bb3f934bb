"""Runs a function that calls its models itself, on its real objects, for one record at a time.

The function and its models are one pickle, or else a project, in which `recognition` finds the models.
`methods` replaces only the methods that have a member, and passes their
calls to the `router`. A member computes a call only if all of these hold, and otherwise the model's own method does:

- The model is as the member was built from it (`state`).
- The member gets arguments that equal the function's (`arguments`, `native_inputs` and `routes`).
- Their values are in the member's domain (`functions.tensors.domains`).
- The worker's `Members` choose it. They also decide which calls run on both, to be compared (`guarded_calls`).

`whole` has the member of a function without planned calls.
"""
