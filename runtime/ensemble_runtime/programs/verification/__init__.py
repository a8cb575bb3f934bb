"""The stored check: each step of an ensemble runs on stored inputs, and must return the stored outputs.

    request --> preprocessing --> rows --> members --> outputs --> rule --> postprocessing or `combine` --> results

One file behind `spec.verification` has the values between all steps; `checks.samples` is its format. The process that
runs a step also checks it, before the replica becomes ready:

- a transform worker checks the preprocessing and the postprocessing (`transforms`),
- each cell checks its members (`workers.self_check`),
- the combiner checks the rule (`rule`).

An in-place update passes the same checks before it serves; see `supervise.preparation`.

No step gets what an earlier one has just computed. A mismatch therefore names its step, and a member's rounding cannot
flip a result. Each step has its own digest (`digests`), so an edit of the manifest leaves the other steps checked. A
step that has changed, or whose difference the `clock` explains, serves and is logged as unverified.
"""
